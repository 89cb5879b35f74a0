//! The calls to etcd, all of which only read.

use bytes::Bytes;
use cli_base::error::{CommandError, ErrorKind};
use model::RESERVED_PREFIX;
use store_api::etcdserverpb::auth_client::AuthClient;
use store_api::etcdserverpb::{self as pb, RangeRequest, ResponseHeader};
use store_api::{errors, importpb};
use store_client::{Client, ClientError, Watcher, prefix_end};
use tonic::{Code, Status};

use super::error::ImportError;
use super::progress::Progress;
use super::retry::{describe, retry};

/// As the start of a range, the first key; as its end, no limit.
pub(super) const UNBOUNDED: Bytes = Bytes::from_static(b"\0");

/// The etcd cluster that is imported.
pub(super) struct Source {
    client: Client,
    progress: Progress,
}

/// Whether the key belongs to Skein, and so cannot be imported.
pub(super) fn is_reserved(key: &[u8]) -> bool {
    key.starts_with(RESERVED_PREFIX.as_bytes())
}

impl Source {
    pub(super) fn new(client: Client, progress: Progress) -> Self {
        Self { client, progress }
    }

    /// Returns the cluster id. It does not retry, so that a wrong address fails at once.
    pub(super) async fn cluster_id(&self) -> Result<u64, ImportError> {
        let response = self.client.range(cheap_read(0)).await.map_err(convert)?;
        Ok(response.header.unwrap_or_default().cluster_id)
    }

    /// Runs a read with retries.
    pub(super) async fn call<T>(
        &self,
        call: impl AsyncFn(&Client) -> Result<T, ClientError>,
    ) -> Result<T, ImportError> {
        let response = retry("etcd", &self.progress, async || call(&self.client).await);
        response.await.map_err(convert)
    }

    /// The latest revision.
    pub(super) async fn revision(&self) -> Result<i64, ImportError> {
        Ok(self.read_at(0).await?.revision)
    }

    /// Fails with [`ImportError::HistoryLost`] if `revision` has been compacted.
    pub(super) async fn read_at(&self, revision: i64) -> Result<ResponseHeader, ImportError> {
        let response = self.call(async |client| client.range(cheap_read(revision)).await);
        Ok(response.await?.header.unwrap_or_default())
    }

    /// The oldest revision that is not compacted, at most `count` before the latest.
    pub(super) async fn recent_revision(&self, count: i64) -> Result<i64, ImportError> {
        let mut readable = self.revision().await?;
        let mut oldest = (readable - count).max(1);
        while oldest < readable {
            let middle = oldest.midpoint(readable);
            match self.read_at(middle).await {
                Ok(_) => readable = middle,
                Err(ImportError::HistoryLost) => oldest = middle + 1,
                Err(error) => return Err(error),
            }
        }
        Ok(readable)
    }

    /// The number of keys below `/skein/`.
    pub(super) async fn reserved_keys(&self) -> Result<i64, ImportError> {
        let request = RangeRequest {
            key: RESERVED_PREFIX.into(),
            range_end: prefix_end(RESERVED_PREFIX.as_bytes()),
            count_only: true,
            ..Default::default()
        };
        let response = self.call(async |client| client.range(request.clone()).await);
        Ok(response.await?.count)
    }

    /// Watches all keys, from the revision after `revision`.
    pub(super) fn watch_after(&self, revision: i64, prev_kv: bool) -> Watcher {
        self.client.watch(pb::WatchCreateRequest {
            key: UNBOUNDED,
            range_end: UNBOUNDED,
            start_revision: revision + 1,
            prev_kv,
            ..Default::default()
        })
    }

    /// Reports that the watch has yet to deliver `revision`.
    pub(super) fn note_slow_watch(&self, revision: i64) {
        self.progress.note(format!(
            "still waiting for etcd to send revision {revision}"
        ));
    }

    /// Returns the lease, unless it has expired or was revoked.
    pub(super) async fn lease(&self, id: i64) -> Result<Option<importpb::Lease>, ImportError> {
        let request = pb::LeaseTimeToLiveRequest { id, keys: false };
        let lease = self.call(async |client| client.lease_time_to_live(request).await);
        let lease = lease.await?;
        Ok((lease.granted_ttl > 0).then(|| importpb::Lease {
            id,
            ttl: lease.granted_ttl,
            // etcd rounds down, and no lease may expire early.
            remaining: (lease.ttl + 1).clamp(1, lease.granted_ttl),
        }))
    }

    pub(super) async fn is_auth_enabled(&self) -> Result<bool, ImportError> {
        self.call(async |client| {
            match client.auth_status(pb::AuthStatusRequest {}).await {
                Err(ClientError::Answered {
                    code: Code::Unimplemented,
                    ..
                }) => {}
                status => return status.map(|status| status.enabled),
            }
            // etcd 3.4 has no AuthStatus, but checks the setting first in a login without a name.
            let login = client.read(|channel| async move {
                let request = pb::AuthenticateRequest::default();
                AuthClient::new(channel).authenticate(request).await
            });
            match login.await {
                Err(error) if is(&error, errors::auth_not_enabled) => Ok(false),
                Ok(_) | Err(ClientError::Answered { .. }) => Ok(true),
                Err(error) => Err(error),
            }
        })
        .await
    }
}

fn cheap_read(revision: i64) -> RangeRequest {
    RangeRequest {
        key: UNBOUNDED,
        revision,
        count_only: true,
        ..Default::default()
    }
}

fn is(error: &ClientError, known: fn() -> Status) -> bool {
    matches!(error, ClientError::Answered { message, .. } if errors::is(message, known))
}

/// The usual conversion would suggest the flags for the store.
fn convert(error: ClientError) -> ImportError {
    if is(&error, errors::compacted) {
        return ImportError::HistoryLost;
    }
    if let ClientError::Unavailable { tried } = &error {
        let message = format!(
            "etcd is unreachable: {}; check --from, and for TLS --from-cacert, --from-cert and \
             --from-key",
            describe(tried)
        );
        return ImportError::Fatal(CommandError::new(ErrorKind::Unreachable, message));
    }
    let remedy = if is(&error, errors::user_empty) || is(&error, errors::permission_denied) {
        "; specify a user with the role root, with --from-user or --from-cert"
    } else if is(&error, errors::auth_failed) {
        "; check --from-user and its password"
    } else {
        ""
    };
    ImportError::failed(format!("failed to read from etcd: {error}{remedy}"))
}
