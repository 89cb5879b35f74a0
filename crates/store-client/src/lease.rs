//! etcd's Lease calls, with failover, and a loop that keeps a lease alive.

mod kept;
mod renewal;

use std::time::Duration;

use store_api::errors;
use store_api::etcdserverpb as pb;
use store_api::etcdserverpb::lease_client::LeaseClient;

pub use self::kept::Lease;
pub(crate) use self::renewal::{Clock, NO_CLOCK};
use self::renewal::{Renewal, renew};
use crate::channel::CallChannel;
use crate::client::Client;
use crate::error::ClientError;

/// Several keep-alives per TTL, so that the lease survives a failed one.
const KEEP_ALIVES_PER_TTL: u32 = 3;
/// Paces the attempts until the first response gives the real TTL.
const ASSUMED_TTL: Duration = Duration::from_secs(5);

fn lease(channel: CallChannel) -> LeaseClient<CallChannel> {
    LeaseClient::new(channel)
}

impl Client {
    /// Grants a lease. If the id is 0, the server chooses one.
    ///
    /// # Errors
    /// See [`Client::write_once`].
    pub async fn lease_grant(
        &self,
        request: pb::LeaseGrantRequest,
    ) -> Result<pb::LeaseGrantResponse, ClientError> {
        self.write_once(|channel| async move {
            Ok(lease(channel).lease_grant(request).await?.into_inner())
        })
        .await
    }

    /// Revokes a lease and deletes its keys.
    ///
    /// # Errors
    /// See [`Client::write_once`].
    pub async fn lease_revoke(&self, id: i64) -> Result<pb::LeaseRevokeResponse, ClientError> {
        let request = pb::LeaseRevokeRequest { id };
        self.write_once(|channel| async move {
            Ok(lease(channel).lease_revoke(request).await?.into_inner())
        })
        .await
    }

    /// Returns the remaining TTL of a lease and, if requested, its keys.
    ///
    /// # Errors
    /// See [`Client::read`].
    pub async fn lease_time_to_live(
        &self,
        request: pb::LeaseTimeToLiveRequest,
    ) -> Result<pb::LeaseTimeToLiveResponse, ClientError> {
        self.read(|channel| async move {
            let response = lease(channel).lease_time_to_live(request).await?;
            Ok(response.into_inner())
        })
        .await
    }

    /// Lists all leases.
    ///
    /// # Errors
    /// See [`Client::read`].
    pub async fn lease_leases(&self) -> Result<pb::LeaseLeasesResponse, ClientError> {
        self.read(|channel| async move {
            let request = pb::LeaseLeasesRequest {};
            Ok(lease(channel).lease_leases(request).await?.into_inner())
        })
        .await
    }

    /// Sends one keep-alive and returns the lease's new TTL.
    ///
    /// # Errors
    /// [`ClientError::NotFound`] if the lease does not exist. Otherwise see [`Client::read`]: a
    /// keep-alive is safe to repeat.
    pub async fn lease_keep_alive(&self, id: i64) -> Result<Duration, ClientError> {
        let request = pb::LeaseKeepAliveRequest { id };
        let response = self.read(|channel| async move {
            let requests = tokio_stream::once(request);
            let responses = lease(channel).lease_keep_alive(requests).await?;
            let response = responses.into_inner().message().await?;
            response.ok_or_else(errors::stopped)
        });
        match u64::try_from(response.await?.ttl) {
            Ok(seconds) if seconds > 0 => Ok(Duration::from_secs(seconds)),
            _ => Err(ClientError::NotFound {
                message: errors::lease_not_found().message().to_owned(),
            }),
        }
    }

    /// Keeps a lease alive until it is gone or the future is dropped. Keeps retrying while no
    /// endpoint is available, because the lease clock is paused while there is no quorum.
    pub async fn keep_lease(&self, id: i64) -> ClientError {
        let mut last = Renewal::now(ASSUMED_TTL, NO_CLOCK);
        loop {
            last = match renew(self, id, last, drop).await {
                Ok(renewal) => renewal,
                Err(error) => return error,
            };
            last.sleep_until_age(last.ttl / KEEP_ALIVES_PER_TTL).await;
        }
    }
}
