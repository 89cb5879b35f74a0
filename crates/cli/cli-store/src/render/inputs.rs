//! What one render reads from the mesh, and the wait for any of it to change.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use cli_base::client::keys::describe;
use cli_base::client::session::Session;
use cli_base::error::{CommandError, ErrorKind};
use futures_util::StreamExt;
use futures_util::stream::FuturesUnordered;
use minijinja::Value;
use store_api::etcdserverpb::{MemberListRequest, RangeRequest};
use store_api::mvccpb::KeyValue;
use tokio::time::sleep;

use super::prefetch::Prefetched;
use super::watches::{Watched, Watches};
use super::{endpoints, prefix};
use crate::kv::keys::range;

/// Each source costs a read per render, and a watch or a poll in between.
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
    Document(String),
    Cluster(String),
    Service(String),
}

/// The values of one render. The first read of a key fixes the revision of all others.
pub(super) struct Inputs<'a> {
    session: &'a Session,
    revision: Option<i64>,
    values: BTreeMap<Source, Value>,
    bytes: usize,
    prefetched: Arc<Prefetched>,
    watches: Watches,
}

impl Source {
    fn watched(&self) -> Option<Watched> {
        let (name, is_prefix) = match self {
            Self::Key(key) => (key.clone(), false),
            Self::Prefix(prefix) | Self::Document(prefix) => (prefix.clone(), true),
            Self::Cluster(_) | Self::Service(_) => return None,
        };
        Some(Watched { name, is_prefix })
    }
}

impl<'a> Inputs<'a> {
    pub(super) fn new(session: &'a Session) -> Self {
        Self {
            session,
            revision: None,
            values: BTreeMap::new(),
            bytes: 0,
            prefetched: Arc::default(),
            watches: Watches::default(),
        }
    }

    /// Starts a render, which will probably read the same keys as the previous one.
    pub(super) async fn begin(&mut self) -> Result<(), CommandError> {
        let previous = std::mem::take(&mut self.values).into_keys();
        let keys = Vec::from_iter(previous.filter_map(|source| match source {
            Source::Key(key) => Some(key),
            _ => None,
        }));
        self.revision = None;
        self.watches.forget_changes();
        let prefetched = match Prefetched::read(self.store(), &keys).await {
            Err(error) if error.kind == ErrorKind::Unreachable => return Err(error),
            // Its cause may be a key that is no longer needed, or a low --max-txn-ops.
            read => read.unwrap_or_default(),
        };
        (self.revision, self.bytes) = (prefetched.revision, prefetched.bytes);
        self.prefetched = Arc::new(prefetched);
        Ok(())
    }

    /// The keys that need no call of [`Inputs::read`].
    pub(super) fn prefetched(&self) -> Arc<Prefetched> {
        Arc::clone(&self.prefetched)
    }

    /// Ends a render, by recording which of those it has used.
    pub(super) fn end(&mut self) -> Result<(), CommandError> {
        for (key, value) in std::mem::take(&mut self.prefetched).used() {
            self.check_capacity()?;
            self.values.insert(Source::Key(key.clone()), value.clone());
        }
        Ok(())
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
        self.check_capacity()?;
        if matches!(source, Source::Cluster(_) | Source::Service(_)) {
            // Selects a server with a quorum. One that is cut off reports all other nodes as down.
            let request = MemberListRequest { linearizable: true };
            self.session.store().member_list(request).await?;
        }
        let value = match &source {
            Source::Key(key) => match self.range(key, false).await?.first() {
                Some(kv) => prefix::text(kv)?,
                None => Value::UNDEFINED,
            },
            Source::Prefix(name) => {
                let kvs = self.range(name, true).await?;
                let mut declared = Vec::new();
                if kvs.iter().any(prefix::depends_on_encoding) {
                    declared = describe(self.store(), name.as_bytes()).await?.json_prefixes;
                }
                prefix::flat(name, &kvs, &declared)?
            }
            Source::Document(name) => {
                if !name.ends_with('/') {
                    return Err(CommandError::failed(format!(
                        "the prefix of a document must end in a slash; use `{name}/`"
                    )));
                }
                let kvs = self.range(name, true).await?;
                let declared = describe(self.store(), name.as_bytes()).await?;
                prefix::document(name, &kvs, &declared.json_prefixes)?
            }
            Source::Cluster(name) => endpoints::of_cluster(self.session, name).await?,
            Source::Service(name) => endpoints::of_service(self.session, name).await?,
        };
        self.values.insert(source, value.clone());
        Ok(value)
    }

    fn check_capacity(&self) -> Result<(), CommandError> {
        if self.values.len() < SOURCES_MAX {
            return Ok(());
        }
        Err(CommandError::failed(format!(
            "the template reads more than {SOURCES_MAX} keys, prefixes, clusters and services; \
             read many keys at once with keys(PREFIX)"
        )))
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
    pub(super) async fn changed(&mut self) {
        let (session, revision) = (self.session, self.revision.unwrap_or(0));
        let watched = self.values.keys().filter_map(Source::watched);
        let polled = (self.values.iter())
            .filter(|(source, _)| matches!(source, Source::Cluster(_) | Source::Service(_)));
        let polls = polled.map(|(source, old)| poll(session, source, old));
        let mut polls = FuturesUnordered::from_iter(polls);
        tokio::select! {
            () = self.watches.changed(session.store(), watched, revision) => {}
            Some(()) = polls.next() => {}
        }
    }

    /// Makes the next wait open new watches, in case that their server has silently fallen behind.
    pub(super) fn close_watches(&mut self) {
        self.watches.close();
    }
}

/// Returns when the endpoints of `source` are no longer `old`.
async fn poll(session: &Session, source: &Source, old: &Value) {
    loop {
        let current = match source {
            Source::Cluster(name) => endpoints::of_cluster(session, name).await,
            Source::Service(name) => endpoints::of_service(session, name).await,
            Source::Key(_) | Source::Prefix(_) | Source::Document(_) => return,
        };
        if current.as_ref() != Ok(old) {
            return;
        }
        sleep(POLL_INTERVAL).await;
    }
}
