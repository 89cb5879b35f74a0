//! A lease that a background task keeps alive.

use std::time::Duration;

use store_api::etcdserverpb::LeaseGrantRequest;
use tokio::sync::{oneshot, watch};
use tokio::time::Instant;

use super::renewal::{Clock, NO_CLOCK, Renewal, renew};
use crate::client::Client;
use crate::error::ClientError;
use crate::outage::{Availability, BACKOFF, is_transient};

/// Leaves most of the TTL for a failover.
const RENEWALS_PER_TTL: u32 = 5;

/// A lease that is kept alive. Dropping it revokes it in the background; if the runtime ends first,
/// it expires.
#[derive(Debug)]
pub struct Lease {
    client: Client,
    id: i64,
    state: watch::Sender<State>,
    _on_drop: oneshot::Sender<()>,
}

#[derive(Debug, Clone)]
struct State {
    renewal: Renewal,
    outage: Option<ClientError>,
    end: Option<ClientError>,
}

impl Client {
    /// Grants a lease and keeps it alive. The TTL is rounded up to whole seconds.
    ///
    /// # Errors
    /// See [`Client::write_once`].
    pub async fn lease(&self, ttl: Duration) -> Result<Lease, ClientError> {
        Lease::grant(self, 0, ttl, NO_CLOCK).await
    }

    /// Like [`Client::lease`], for a registration. In a full store, leases whose id the client has
    /// chosen have a reserve of their own.
    #[doc(hidden)]
    pub async fn registration_lease(&self, ttl: Duration) -> Result<Lease, ClientError> {
        Lease::grant(self, rand::random_range(1..=i64::MAX), ttl, NO_CLOCK).await
    }
}

impl Lease {
    /// The id, for the `lease` field of a put.
    pub fn id(&self) -> i64 {
        self.id
    }

    /// The TTL in the store's last response. The store may have raised it to its minimum, and may
    /// renew a lease of over 60 s for a shorter time while its disks are slow.
    pub fn ttl(&self) -> Duration {
        self.renewal().ttl
    }

    /// Waits until the store reports that the lease is gone ([`ClientError::NotFound`]), or refuses
    /// to renew it. Outages do not end the wait, and are passed to `notify`.
    pub async fn ended(&self, mut notify: impl FnMut(Availability)) -> ClientError {
        let (mut changes, mut is_lost) = (self.state.subscribe(), false);
        loop {
            let State { outage, end, .. } = changes.borrow_and_update().clone();
            if is_lost != outage.is_some() {
                is_lost = !is_lost;
                notify(outage.map_or(Availability::Restored, Availability::Lost));
            }
            if let Some(error) = end {
                return error;
            }
            let _ = changes.changed().await;
        }
    }

    /// Revokes the lease, which deletes its keys. Succeeds if it is already gone.
    ///
    /// # Errors
    /// See [`Client::write_once`].
    pub async fn revoke(&self) -> Result<(), ClientError> {
        revoke(&self.client, self.id).await?;
        let gone = ClientError::from_status(&store_api::errors::lease_not_found());
        self.state.send_modify(|it| it.end = Some(gone));
        Ok(())
    }

    /// When the last acknowledged renewal was sent, by the clock of the lock request.
    #[doc(hidden)]
    pub fn renewed_at(&self) -> Duration {
        self.renewal().sent_by_clock
    }

    /// Waits for the first renewal after this call.
    #[doc(hidden)]
    pub fn renewed(&self) -> impl Future<Output = ()> + Send {
        let (mut changes, sent) = (self.state.subscribe(), self.renewal().sent);
        async move {
            let _ = changes.wait_for(|it| it.renewal.sent > sent).await;
        }
    }

    pub(crate) fn renewal(&self) -> Renewal {
        self.state.borrow().renewal
    }

    pub(crate) async fn grant(
        client: &Client,
        id: i64,
        ttl: Duration,
        clock: Clock,
    ) -> Result<Self, ClientError> {
        let renewal = Renewal::now(ttl, clock);
        let ttl = i64::try_from(ttl.as_millis().div_ceil(1000)).unwrap_or(i64::MAX);
        let granted = Box::pin(client.lease_grant(LeaseGrantRequest { ttl, id })).await?;
        let renewal = renewal.acknowledged(granted.ttl);
        let state = watch::Sender::new(State {
            renewal,
            outage: None,
            end: None,
        });
        let (on_drop, dropped) = oneshot::channel();
        tokio::spawn(run(client.clone(), granted.id, state.clone(), dropped));
        Ok(Self {
            client: client.clone(),
            id: granted.id,
            state,
            _on_drop: on_drop,
        })
    }
}

async fn run(client: Client, id: i64, state: watch::Sender<State>, dropped: oneshot::Receiver<()>) {
    tokio::select! {
        biased;
        _ = dropped => {}
        () = Box::pin(keep(&client, id, &state)) => {}
    }
    let is_alive = state.borrow().end.is_none();
    if is_alive {
        // If this fails, the lease expires.
        let _ = revoke(&client, id).await;
    }
}

async fn keep(client: &Client, id: i64, state: &watch::Sender<State>) {
    loop {
        let previous = state.borrow().renewal;
        previous
            .sleep_until_age(previous.ttl / RENEWALS_PER_TTL)
            .await;
        let on_outage = |error| state.send_modify(|it| it.outage = Some(error));
        match renew(client, id, previous, on_outage).await {
            Ok(renewal) => state.send_modify(|it| (it.renewal, it.outage) = (renewal, None)),
            Err(error) => {
                return state.send_modify(|it| {
                    if matches!(error, ClientError::NotFound { .. }) {
                        it.outage = None;
                    }
                    it.end = Some(error);
                });
            }
        }
    }
}

/// Repeats the call until the client's deadline, which is safe with older servers too.
async fn revoke(client: &Client, id: i64) -> Result<(), ClientError> {
    let (started, deadline) = (Instant::now(), client.options().deadline);
    let (client, mut backoff) = (client.with_deadline(deadline / 2), BACKOFF);
    loop {
        match Box::pin(client.lease_revoke(id)).await {
            Ok(_) | Err(ClientError::NotFound { .. }) => return Ok(()),
            Err(error) if is_transient(&error) && started.elapsed() < deadline => {
                backoff.wait().await
            }
            Err(error) => return Err(error),
        }
    }
}
