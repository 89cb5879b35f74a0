//! Downloads a snapshot from one node.
//!
//! The deadline applies to each chunk, so a large snapshot may take long but a stalled node times
//! out. There is no failover, because another node's snapshot has different bytes.

use std::time::Duration;

use store_api::etcdserverpb::maintenance_client::MaintenanceClient;
use store_api::etcdserverpb::{SnapshotRequest, SnapshotResponse};
use tokio::time::{Instant, timeout};
use tonic::{Status, Streaming};

use crate::client::Client;
use crate::error::{ClientError, Tried, is_retryable_read, reason, timeout_reason};

/// The largest chunk that the client accepts, in bytes.
const CHUNK_BYTES_MAX: usize = 16 << 20;

/// A snapshot download. Dropping it cancels the download.
#[derive(Debug)]
pub struct SnapshotStream {
    endpoint: String,
    responses: Streaming<SnapshotResponse>,
    chunk_timeout: Duration,
}

impl Client {
    /// Requests a snapshot from the client's first endpoint, without failover.
    ///
    /// # Errors
    /// [`ClientError::Unavailable`] if another endpoint may succeed, otherwise the server's error.
    pub async fn snapshot(&self) -> Result<SnapshotStream, ClientError> {
        let endpoint = self.endpoints().get(0);
        let chunk_timeout = self.options().deadline;
        // Not a `CallChannel`: it sends the deadline, at which the node would close the stream.
        let mut client =
            MaintenanceClient::new(endpoint.channel()).max_decoding_message_size(CHUNK_BYTES_MAX);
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
    /// The next chunk, or `None` after the last one.
    ///
    /// # Errors
    /// [`ClientError::Unavailable`] if the download can be restarted on another endpoint, otherwise
    /// the server's error.
    pub async fn next(&mut self) -> Result<Option<SnapshotResponse>, ClientError> {
        let next = timeout(self.chunk_timeout, self.responses.message()).await;
        let next =
            next.map_err(|_| unavailable(&self.endpoint, timeout_reason(self.chunk_timeout)))?;
        next.map_err(|status| classify(&self.endpoint, &status))
    }
}

fn classify(endpoint: &str, status: &Status) -> ClientError {
    // An aborted stream does not mean that the request was invalid.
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
        tried: vec![Tried {
            endpoint,
            reason,
            refusal: None,
        }],
    }
}
