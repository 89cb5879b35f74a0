//! Taking a snapshot away from one node.
//!
//! Owns the deadline, which is for each piece: a large snapshot may take its time, a silent node
//! may not. Never goes on at another endpoint: its bytes are others.

use std::time::Duration;

use store_api::etcdserverpb::maintenance_client::MaintenanceClient;
use store_api::etcdserverpb::{SnapshotRequest, SnapshotResponse};
use tokio::time::{Instant, timeout};
use tonic::{Status, Streaming};

use crate::client::{Client, timeout_reason};
use crate::error::{ClientError, Tried, is_retryable_read, reason};

/// The largest piece that is taken, in bytes.
const CHUNK_BYTES_MAX: usize = 16 << 20;

/// A snapshot that arrives. Ends when dropped.
#[derive(Debug)]
pub struct SnapshotStream {
    endpoint: String,
    responses: Streaming<SnapshotResponse>,
    chunk_timeout: Duration,
}

impl Client {
    /// Asks the first of the client's endpoints, and only that one, for a snapshot of its store.
    ///
    /// # Errors
    /// [`ClientError`]: `Unavailable` where another endpoint may do better.
    pub async fn snapshot(&self) -> Result<SnapshotStream, ClientError> {
        let endpoint = self.endpoint(0);
        let chunk_timeout = self.options().deadline;
        // Not through a channel that tells the deadline: the node would end the stream at it.
        let mut client = MaintenanceClient::new(endpoint.channel.clone())
            .max_decoding_message_size(CHUNK_BYTES_MAX);
        let opening = async {
            let mut refresh = false;
            loop {
                let (authenticator, deadline) =
                    (self.authenticator(), Instant::now() + chunk_timeout);
                let request =
                    authenticator.request(endpoint, deadline, refresh, SnapshotRequest {});
                match client.snapshot(request.await?).await {
                    Err(status) if !refresh && authenticator.should_refresh(&status) => {
                        refresh = true
                    }
                    done => return done,
                }
            }
        };
        let opened = timeout(chunk_timeout, opening).await;
        let opened =
            opened.map_err(|_| unavailable(&endpoint.address, timeout_reason(chunk_timeout)))?;
        let responses = opened.map_err(|status| classify(&endpoint.address, &status))?;
        Ok(SnapshotStream {
            endpoint: endpoint.address.clone(),
            responses: responses.into_inner(),
            chunk_timeout,
        })
    }
}

impl SnapshotStream {
    /// The next piece; `None` after the last one.
    ///
    /// # Errors
    /// [`ClientError`]: `Unavailable` where it may be begun anew at another endpoint.
    pub async fn next(&mut self) -> Result<Option<SnapshotResponse>, ClientError> {
        let next = timeout(self.chunk_timeout, self.responses.message()).await;
        let next =
            next.map_err(|_| unavailable(&self.endpoint, timeout_reason(self.chunk_timeout)))?;
        next.map_err(|status| classify(&self.endpoint, &status))
    }
}

fn classify(endpoint: &str, status: &Status) -> ClientError {
    // What ends a stream in the middle is no verdict on the request.
    let aborted = status.code() == tonic::Code::Aborted;
    if aborted || is_retryable_read(status) {
        unavailable(endpoint, reason(status))
    } else {
        ClientError::from_status(status)
    }
}

fn unavailable(endpoint: &str, reason: String) -> ClientError {
    let endpoint = endpoint.to_owned();
    ClientError::Unavailable {
        tried: vec![Tried { endpoint, reason }],
    }
}
