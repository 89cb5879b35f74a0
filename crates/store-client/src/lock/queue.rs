//! etcd's lock recipe: each contender has a key `NAME/LEASE-IN-HEX`, and the oldest holds the lock.
//!
//! The Lock service does the same, but a waiter there loses its position when its call is
//! cancelled, and cannot distinguish a held lock from a hung endpoint.

use std::time::Duration;

use bytes::Bytes;
use store_api::etcdserverpb::range_request::{SortOrder, SortTarget};
use store_api::etcdserverpb::{PutRequest, RangeRequest, ResponseHeader, WatchCreateRequest};
use store_api::mvccpb::KeyValue;
use tokio::time::{sleep, timeout};

use crate::client::Client;
use crate::error::ClientError;
use crate::kv::prefix_end;
use crate::outage::retry;

/// The pause before the key is read again after a failed watch.
const RETRY_DELAY: Duration = Duration::from_millis(500);
/// A watch on a hung endpoint is silent, so the key is also read this often.
const READ_INTERVAL: Duration = Duration::from_secs(5);

/// This process's key in the queue of a lock.
pub(super) struct Entry {
    store: Client,
    prefix: Bytes,
    pub(super) key: String,
    /// The key's create revision, which is the fencing token.
    pub(super) created: i64,
}

pub(super) enum Position {
    /// The entry held the lock at this revision.
    First {
        revision: i64,
    },
    /// This key is directly ahead.
    Behind(KeyValue),
    Gone,
}

impl Entry {
    pub(super) async fn create(
        store: &Client,
        name: &str,
        lease: i64,
    ) -> Result<Self, ClientError> {
        let key = format!("{name}/{lease:x}");
        let system = rustix::system::uname();
        let host = system.nodename().to_string_lossy();
        let request = PutRequest {
            key: key.clone().into(),
            value: format!("{host} pid {}", std::process::id()).into(),
            lease,
            // An attempt with an unknown outcome may have created the key.
            prev_kv: true,
            ..PutRequest::default()
        };
        let response = retry(|| store.put(request.clone()), drop).await?;
        let written = revision(response.header.as_ref());
        Ok(Self {
            store: store.clone(),
            prefix: format!("{name}/").into(),
            key,
            created: response.prev_kv.map_or(written, |kv| kv.create_revision),
        })
    }

    pub(super) async fn position(&self) -> Result<Position, ClientError> {
        let request = RangeRequest {
            key: self.prefix.clone(),
            range_end: prefix_end(&self.prefix),
            max_create_revision: self.created,
            sort_target: SortTarget::Create.into(),
            sort_order: SortOrder::Descend.into(),
            limit: 2,
            ..RangeRequest::default()
        };
        let response = retry(|| self.store.range(request.clone()), drop).await?;
        let revision = revision(response.header.as_ref());
        Ok(match &response.kvs[..] {
            [own] if own.key == self.key => Position::First { revision },
            [own, other] if own.key == self.key => Position::Behind(other.clone()),
            _ => Position::Gone,
        })
    }

    /// Waits until `other` or this entry is deleted.
    pub(super) async fn wait_behind(&self, other: &KeyValue) -> Result<(), ClientError> {
        tokio::select! {
            result = deleted(&self.store, other.key.clone(), other.create_revision) => result,
            result = self.deleted() => result,
        }
    }

    /// Waits until this entry is deleted.
    pub(super) async fn deleted(&self) -> Result<(), ClientError> {
        deleted(&self.store, self.key.clone().into(), self.created).await
    }
}

/// Waits until the key with this create revision is gone. The watch only prompts the next read, so
/// a compaction or a cancelled watch loses nothing.
async fn deleted(store: &Client, key: Bytes, created: i64) -> Result<(), ClientError> {
    let request = RangeRequest {
        key: key.clone(),
        keys_only: true,
        ..RangeRequest::default()
    };
    loop {
        let response = retry(|| store.range(request.clone()), drop).await?;
        if !response.kvs.iter().any(|kv| kv.create_revision == created) {
            return Ok(());
        }
        let mut watcher = store.watch(WatchCreateRequest {
            key: key.clone(),
            start_revision: revision(response.header.as_ref()) + 1,
            ..WatchCreateRequest::default()
        });
        if let Ok(Err(_)) = timeout(READ_INTERVAL, Box::pin(watcher.next())).await {
            sleep(RETRY_DELAY).await;
        }
    }
}

fn revision(header: Option<&ResponseHeader>) -> i64 {
    header.map_or(0, |header| header.revision)
}
