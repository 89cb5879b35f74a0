//! Reserving capacity for a large response: from its connection, its client's share, and its port.

use std::sync::Arc;
use std::sync::atomic::Ordering;

use bytes::Bytes;
use tokio::sync::OwnedSemaphorePermit;
use tonic::Status;

use super::held::HeldMemory;
use super::share::{SharePermit, WhenStuck};
use super::{CONNECTION, ConnectionBudget, RESERVED_BYTES_MIN};

/// In the extensions of a unary response, marks a call that has changed nothing. It then gets the
/// error of [`reserve_or_refuse`], passed through this function, instead of waiting for a slow reader.
#[derive(Debug, Clone, Copy)]
pub struct Refusable(pub fn(Status) -> Status);

/// Waits for capacity for a response of `bytes`. Returns `None` if it needs no reservation.
pub async fn reserve(bytes: usize) -> Option<Reservation> {
    let connection = connection_for(bytes)?;
    Box::pin(acquire(connection, bytes, WhenStuck::Wait)).await
}

/// Like [`reserve`], for a request that has changed nothing.
///
/// # Errors
/// `ResourceExhausted` if the share of the client or its connection is full of responses that it is
/// slow to read.
pub async fn reserve_or_refuse(bytes: usize) -> Result<Option<Reservation>, Status> {
    let Some(connection) = connection_for(bytes) else {
        return Ok(None);
    };
    let reservation = Box::pin(acquire(connection, bytes, WhenStuck::Refuse)).await;
    reservation.map(Some).ok_or_else(|| {
        Status::resource_exhausted(
            "skein: this client's unread responses fill its share of the server's memory; read \
             fewer large responses at once, or use another server",
        )
    })
}

/// `None` for a small response, and for an in-process call.
fn connection_for(bytes: usize) -> Option<ConnectionBudget> {
    if bytes < RESERVED_BYTES_MIN {
        return None;
    }
    CONNECTION.try_with(ConnectionBudget::clone).ok()
}

/// `None` if refused. No semaphore is ever closed.
async fn acquire(
    connection: ConnectionBudget,
    bytes: usize,
    when_stuck: WhenStuck,
) -> Option<Reservation> {
    let port = Arc::clone(&connection.0.port);
    let bytes = u32::try_from(bytes).unwrap_or(u32::MAX);
    let bytes = bytes.min(port.limits.connection_unread);
    let state = &connection.0;
    let _own_share = state.acquire_own_share(bytes, when_stuck).await?;
    let _client_share = match state.client() {
        Some(client) => Some(
            state
                .acquire_client_share(client, bytes, when_stuck)
                .await?,
        ),
        None => None,
    };
    connection.0.wait_for_fair_share().await;
    let claim = Claim::new(bytes, connection);
    let _port = port.acquire(bytes).await?;
    Some(Reservation(Arc::new(Permits {
        _own_share,
        _port,
        _client_share,
        claim,
    })))
}

/// The capacity that a response holds until it has been read; released when the last clone is
/// dropped. It is in the response's extensions, so that the JSON gateway can keep it while it
/// transcodes.
#[derive(Debug, Clone)]
pub struct Reservation(pub(super) Arc<Permits>);

#[derive(Debug)]
pub(super) struct Permits {
    _own_share: SharePermit,
    _port: OwnedSemaphorePermit,
    _client_share: Option<SharePermit>,
    pub(super) claim: Claim,
}

/// The part of the port's capacity that a response holds or waits for.
#[derive(Debug)]
pub(super) struct Claim {
    bytes: usize,
    pub(super) connection: ConnectionBudget,
}

impl Claim {
    fn new(bytes: u32, connection: ConnectionBudget) -> Self {
        let bytes = bytes as usize;
        connection.0.claimed.fetch_add(bytes, Ordering::Relaxed);
        Self { bytes, connection }
    }
}

impl Drop for Claim {
    fn drop(&mut self) {
        let connection = &self.connection.0;
        connection.claimed.fetch_sub(self.bytes, Ordering::Relaxed);
        connection.freed.notify_one();
    }
}

/// Response bytes together with their reservation.
struct ReservedBytes<T> {
    bytes: T,
    reservation: Reservation,
    /// What exceeds the reservation: the extra size of JSON, and the rest of a huge response.
    _excess: HeldMemory,
}

impl<T> Drop for ReservedBytes<T> {
    fn drop(&mut self) {
        let claim = &self.reservation.0.claim;
        let connection = &claim.connection.0;
        connection.unread.fetch_sub(claim.bytes, Ordering::Relaxed);
    }
}

impl<T: AsRef<[u8]>> AsRef<[u8]> for ReservedBytes<T> {
    fn as_ref(&self) -> &[u8] {
        self.bytes.as_ref()
    }
}

impl Reservation {
    /// Ties the reservation to `bytes`. They outlive the body for as long as the client does not
    /// read, so the capacity is released only when they are written or dropped.
    pub fn attach(self, bytes: impl AsRef<[u8]> + Send + 'static) -> Bytes {
        let claim = &self.0.claim;
        claim
            .connection
            .0
            .add_pending(|state| &state.unread, claim.bytes);
        Bytes::from_owner(ReservedBytes {
            _excess: HeldMemory::charge(bytes.as_ref().len().saturating_sub(claim.bytes)),
            bytes,
            reservation: self,
        })
    }
}
