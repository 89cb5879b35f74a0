//! What one render reads from the mesh, and the wait for any of it to change.

use std::collections::BTreeMap;
use std::time::Duration;

use cli_base::client::session::Session;
use cli_base::error::CommandError;
use cli_base::output::escape;
use futures_util::StreamExt;
use futures_util::stream::FuturesUnordered;
use minijinja::Value;
use store_api::etcdserverpb::{MemberListRequest, RangeRequest, WatchCreateRequest};
use store_api::mvccpb::KeyValue;
use store_client::feed::{Feed, FeedOptions};
use tokio::sync::Notify;
use tokio::time::sleep;

use super::endpoints;
use crate::kv::keys::range;

/// Each source costs a request per render, and a watch or a poll in between.
const SOURCES_MAX: usize = 1000;
/// The total size of the keys and values that one render reads.
const INPUT_BYTES_MAX: usize = 256 << 20;
/// Health is not in the store, so it cannot be watched.
const POLL_INTERVAL: Duration = Duration::from_secs(1);

/// Something that a template reads.
#[derive(Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Source {
    Key(String),
    Prefix(String),
    Cluster(String),
    Service(String),
}

/// The values of one render. The first read of a key fixes the revision of all others.
pub(super) struct Inputs<'a> {
    session: &'a Session,
    revision: Option<i64>,
    values: BTreeMap<Source, Value>,
    bytes: usize,
}

impl<'a> Inputs<'a> {
    pub(super) fn new(session: &'a Session) -> Self {
        Self {
            session,
            revision: None,
            values: BTreeMap::new(),
            bytes: 0,
        }
    }

    pub(super) fn clear(&mut self) {
        *self = Self::new(self.session);
    }

    pub(super) fn store(&self) -> &store_client::Client {
        self.session.store()
    }

    pub(super) fn revision(&self) -> Option<i64> {
        self.revision
    }

    /// A key that does not exist is undefined.
    pub(super) async fn read(&mut self, source: Source) -> Result<Value, CommandError> {
        if let Some(value) = self.values.get(&source) {
            return Ok(value.clone());
        }
        if self.values.len() == SOURCES_MAX {
            return Err(CommandError::failed(format!(
                "the template reads more than {SOURCES_MAX} keys, prefixes, clusters and \
                 services; read many keys at once with keys(PREFIX)"
            )));
        }
        if matches!(source, Source::Cluster(_) | Source::Service(_)) {
            // Selects a server with a quorum. One that is cut off reports all other nodes as down.
            let request = MemberListRequest { linearizable: true };
            self.session.store().member_list(request).await?;
        }
        let value = match &source {
            Source::Key(key) => match self.range(key, false).await?.first() {
                Some(kv) => text(kv, &kv.value)?,
                None => Value::UNDEFINED,
            },
            Source::Prefix(prefix) => {
                let mut pairs = Vec::new();
                for kv in self.range(prefix, true).await? {
                    let name = kv.key.get(prefix.len()..).unwrap_or_default();
                    pairs.push((text(&kv, name)?, text(&kv, &kv.value)?));
                }
                Value::from_pairs(pairs)
            }
            Source::Cluster(name) => endpoints::of_cluster(self.session, name).await?,
            Source::Service(name) => endpoints::of_service(self.session, name).await?,
        };
        self.values.insert(source, value.clone());
        Ok(value)
    }

    async fn range(&mut self, name: &str, is_prefix: bool) -> Result<Vec<KeyValue>, CommandError> {
        let (key, range_end) = range(name.as_ref(), is_prefix);
        let request = RangeRequest {
            key: key.into(),
            range_end: range_end.into(),
            revision: self.revision.unwrap_or(0),
            // A fixed revision is the same on every server that has it.
            serializable: self.revision.is_some(),
            ..Default::default()
        };
        let response = self.session.store().range(request).await.map_err(|error| {
            let error = CommandError::from(error);
            CommandError::new(error.kind, format!("failed to read `{name}`: {error}"))
        })?;
        let current = response.header.map(|header| header.revision);
        self.revision = self.revision.or(current);
        let sizes = response.kvs.iter().map(|kv| kv.key.len() + kv.value.len());
        self.bytes += sizes.sum::<usize>();
        if self.bytes > INPUT_BYTES_MAX {
            let max = INPUT_BYTES_MAX >> 20;
            return Err(CommandError::failed(format!(
                "the template reads more than {max} MiB; use narrower prefixes"
            )));
        }
        Ok(response.kvs)
    }

    /// Returns when a value may have changed. That includes a compaction or an outage:
    /// the next render reads everything again, and reports the error if it persists.
    pub(super) async fn changed(&self) {
        let each = self
            .values
            .iter()
            .map(|(source, old)| self.source_changed(source, old));
        if FuturesUnordered::from_iter(each).next().await.is_none() {
            std::future::pending::<()>().await;
        }
    }

    async fn source_changed(&self, source: &Source, old: &Value) {
        loop {
            let current = match source {
                Source::Key(key) => return self.range_changed(key, false).await,
                Source::Prefix(prefix) => return self.range_changed(prefix, true).await,
                Source::Cluster(name) => endpoints::of_cluster(self.session, name).await,
                Source::Service(name) => endpoints::of_service(self.session, name).await,
            };
            if current.as_ref() != Ok(old) {
                return;
            }
            sleep(POLL_INTERVAL).await;
        }
    }

    async fn range_changed(&self, name: &str, is_prefix: bool) {
        let (key, range_end) = range(name.as_ref(), is_prefix);
        let request = WatchCreateRequest {
            key: key.into(),
            range_end: range_end.into(),
            start_revision: self.revision.unwrap_or(0) + 1,
            ..Default::default()
        };
        let mut feed = Feed::new(self.session.store(), request, FeedOptions::default());
        let outage = Notify::new();
        let has_failed = tokio::select! {
            update = feed.next(|_| outage.notify_one()) => update.is_err(),
            () = outage.notified() => true,
        };
        if has_failed {
            // A store that refuses every watch is polled.
            sleep(POLL_INTERVAL).await;
        }
    }
}

/// The key or the value of `kv` as a string.
fn text(kv: &KeyValue, part: &[u8]) -> Result<Value, CommandError> {
    str::from_utf8(part).map(Value::from).map_err(|_| {
        CommandError::failed(format!(
            "the key `{}` or its value is not UTF-8 text; for binary values, use `skein watch`",
            escape::line(&kv.key)
        ))
    })
}
