//! etcd's KV, Cluster and Maintenance calls, with failover.

use bytes::Bytes;
use store_api::etcdserverpb as pb;
use store_api::etcdserverpb::cluster_client::ClusterClient;
use store_api::etcdserverpb::kv_client::KvClient;
use store_api::etcdserverpb::maintenance_client::MaintenanceClient;

use crate::channel::CallChannel;
use crate::client::Client;
use crate::error::ClientError;

/// The largest response that the client accepts, in bytes. A range has no size limit of its own.
pub(crate) const RESPONSE_BYTES_MAX: usize = 512 << 20;

/// The `range_end` that selects all keys with `prefix`. As in etcd, `\0` means no upper bound.
pub fn prefix_end(prefix: &[u8]) -> Bytes {
    let kept = prefix.iter().rposition(|byte| *byte != u8::MAX);
    match kept {
        Some(last) => {
            let mut end = prefix[..=last].to_vec();
            end[last] += 1;
            end.into()
        }
        None => Bytes::from_static(b"\0"),
    }
}

fn kv(channel: CallChannel) -> KvClient<CallChannel> {
    KvClient::new(channel).max_decoding_message_size(RESPONSE_BYTES_MAX)
}

impl Client {
    /// Reads a key or a range.
    ///
    /// # Errors
    /// See [`Client::read`].
    pub async fn range(&self, request: pb::RangeRequest) -> Result<pb::RangeResponse, ClientError> {
        self.read(|channel| {
            let request = request.clone();
            async move { Ok(kv(channel).range(request).await?.into_inner()) }
        })
        .await
    }

    /// Writes one key.
    ///
    /// # Errors
    /// See [`Client::write_once`].
    pub async fn put(&self, request: pb::PutRequest) -> Result<pb::PutResponse, ClientError> {
        self.write_once(|channel| {
            let request = request.clone();
            async move { Ok(kv(channel).put(request).await?.into_inner()) }
        })
        .await
    }

    /// Deletes a key or a range.
    ///
    /// # Errors
    /// See [`Client::write_once`].
    pub async fn delete_range(
        &self,
        request: pb::DeleteRangeRequest,
    ) -> Result<pb::DeleteRangeResponse, ClientError> {
        self.write_once(|channel| {
            let request = request.clone();
            async move { Ok(kv(channel).delete_range(request).await?.into_inner()) }
        })
        .await
    }

    /// Runs a transaction. For failover it counts as a write, even if it only reads.
    ///
    /// # Errors
    /// See [`Client::write_once`].
    pub async fn txn(&self, request: pb::TxnRequest) -> Result<pb::TxnResponse, ClientError> {
        self.write_once(|channel| {
            let request = request.clone();
            async move { Ok(kv(channel).txn(request).await?.into_inner()) }
        })
        .await
    }

    /// Compacts the history before a revision.
    ///
    /// # Errors
    /// See [`Client::write`].
    pub async fn compact(
        &self,
        request: pb::CompactionRequest,
    ) -> Result<pb::CompactionResponse, ClientError> {
        self.write(|channel| async move { Ok(kv(channel).compact(request).await?.into_inner()) })
            .await
    }

    /// Lists the members. Unless `linearizable` is set, the list may be stale.
    ///
    /// # Errors
    /// See [`Client::read`].
    pub async fn member_list(
        &self,
        request: pb::MemberListRequest,
    ) -> Result<pb::MemberListResponse, ClientError> {
        self.read(|channel| async move {
            Ok(ClusterClient::new(channel)
                .member_list(request)
                .await?
                .into_inner())
        })
        .await
    }

    /// Adds the node that is running at a peer address, as a learner.
    ///
    /// # Errors
    /// See [`Client::write`].
    pub async fn member_add(
        &self,
        request: pb::MemberAddRequest,
    ) -> Result<pb::MemberAddResponse, ClientError> {
        self.write(|channel| {
            let request = request.clone();
            async move {
                Ok(ClusterClient::new(channel)
                    .member_add(request)
                    .await?
                    .into_inner())
            }
        })
        .await
    }

    /// Changes a member's peer address.
    ///
    /// # Errors
    /// See [`Client::write`].
    pub async fn member_update(
        &self,
        request: pb::MemberUpdateRequest,
    ) -> Result<pb::MemberUpdateResponse, ClientError> {
        self.write(|channel| {
            let request = request.clone();
            async move {
                Ok(ClusterClient::new(channel)
                    .member_update(request)
                    .await?
                    .into_inner())
            }
        })
        .await
    }

    /// Removes a member.
    ///
    /// # Errors
    /// See [`Client::write`].
    pub async fn member_remove(
        &self,
        request: pb::MemberRemoveRequest,
    ) -> Result<pb::MemberRemoveResponse, ClientError> {
        self.write(|channel| async move {
            Ok(ClusterClient::new(channel)
                .member_remove(request)
                .await?
                .into_inner())
        })
        .await
    }

    /// Promotes a learner to a voter.
    ///
    /// # Errors
    /// See [`Client::write`].
    pub async fn member_promote(
        &self,
        request: pb::MemberPromoteRequest,
    ) -> Result<pb::MemberPromoteResponse, ClientError> {
        self.write(|channel| async move {
            Ok(ClusterClient::new(channel)
                .member_promote(request)
                .await?
                .into_inner())
        })
        .await
    }

    /// Transfers leadership. Only the leader accepts this call.
    ///
    /// # Errors
    /// See [`Client::write`].
    pub async fn move_leader(
        &self,
        request: pb::MoveLeaderRequest,
    ) -> Result<pb::MoveLeaderResponse, ClientError> {
        self.write(|channel| async move {
            Ok(MaintenanceClient::new(channel)
                .move_leader(request)
                .await?
                .into_inner())
        })
        .await
    }

    /// Validates, enables or cancels a downgrade to the previous minor version.
    ///
    /// # Errors
    /// See [`Client::write`].
    pub async fn downgrade(
        &self,
        request: pb::DowngradeRequest,
    ) -> Result<pb::DowngradeResponse, ClientError> {
        self.write(|channel| {
            let request = request.clone();
            async move {
                Ok(MaintenanceClient::new(channel)
                    .downgrade(request)
                    .await?
                    .into_inner())
            }
        })
        .await
    }

    /// Returns the status of the first endpoint that responds.
    ///
    /// # Errors
    /// See [`Client::read`].
    pub async fn status(&self) -> Result<pb::StatusResponse, ClientError> {
        self.read(|channel| async move {
            let request = pb::StatusRequest::default();
            Ok(MaintenanceClient::new(channel)
                .status(request)
                .await?
                .into_inner())
        })
        .await
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn prefix_end_drops_trailing_0xff_bytes() {
        assert_eq!(prefix_end(b"a/"), Bytes::from_static(b"a0"));
        assert_eq!(prefix_end(b"a\xff\xff"), Bytes::from_static(b"b"));
        assert_eq!(prefix_end(b"\xff"), Bytes::from_static(b"\0"));
        assert_eq!(prefix_end(b""), Bytes::from_static(b"\0"));
    }
}
