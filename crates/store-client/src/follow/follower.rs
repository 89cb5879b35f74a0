//! The task that applies a feed to a copy of the keys, and publishes and caches each good value.

use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use futures_util::stream::{self, BoxStream, StreamExt};
use key_document::Encoding;
use lifecycle::Backoff;
use serde::de::DeserializeOwned;
use store_api::etcdserverpb::WatchCreateRequest;
use store_api::mvccpb::KeyValue;
use store_api::mvccpb::event::EventType;
use tokio::sync::watch;
use tokio::task::spawn_blocking;
use tokio::time::timeout;

use super::cache::{self, Content};
use super::error::FollowError;
use crate::client::Client;
use crate::error::{ClientError, timeout_reason};
use crate::feed::{Feed, FeedOptions, Update};
use crate::keys::range_start;
use crate::kv::prefix_end;
use crate::outage::is_transient;
use crate::watch::WatchError;

/// How long a program that has a cache waits for the store at its start.
const START_TIMEOUT: Duration = Duration::from_secs(3);
/// Parsing and caching take time for every key, so up to this many waiting updates share them.
const UPDATES_MAX: usize = 1024;
/// The pause before the keys are read again after an error.
const BACKOFF: Backoff = Backoff::new(Duration::from_millis(500), Duration::from_secs(5));

type Updates = BoxStream<'static, Vec<Result<Update, WatchError>>>;

pub(super) struct Settings {
    pub(super) prefix: String,
    /// No longer key is followed.
    pub(super) is_one_key: bool,
    pub(super) encoding: Encoding,
    pub(super) cache: Option<PathBuf>,
    pub(super) report: Box<dyn Fn(FollowError) + Send + Sync>,
}

#[derive(Debug)]
pub(super) struct State<T> {
    pub(super) value: Arc<T>,
    pub(super) revision: i64,
    pub(super) error: Option<FollowError>,
}

pub(super) struct Follower {
    client: Client,
    settings: Arc<Settings>,
    updates: Updates,
    content: Content,
    /// The keys have changed since the last good value.
    is_dirty: bool,
    is_cache_failing: bool,
}

impl Follower {
    pub(super) fn new(client: &Client, settings: Settings) -> Self {
        Self {
            client: client.clone(),
            updates: updates(client, &settings),
            content: Content {
                prefix: settings.prefix.clone(),
                is_one_key: settings.is_one_key,
                mesh: client.mesh_names(),
                ..Content::default()
            },
            settings: Arc::new(settings),
            is_dirty: false,
            is_cache_failing: false,
        }
    }

    /// Gets the first value, from the store if possible.
    pub(super) async fn start<T: DeserializeOwned>(&mut self) -> Result<State<T>, FollowError> {
        let cached = self.load::<T>().await;
        let received = match cached.is_some() {
            true => timeout(START_TIMEOUT, self.receive()).await,
            false => Ok(self.receive().await),
        };
        let received = received.unwrap_or_else(|_elapsed| {
            let tried = vec![
                self.client
                    .endpoints()
                    .preferred()
                    .tried(timeout_reason(START_TIMEOUT)),
            ];
            Err(WatchError::Unavailable(ClientError::Unavailable { tried }))
        });
        // The cache must not hide a wrong password or a missing permission.
        let cached = cached.filter(|_| match &received {
            Ok(()) => true,
            Err(WatchError::Unavailable(error)) => is_transient(error),
            Err(_) => false,
        });
        let parsed = received
            .map_err(FollowError::Store)
            .and_then(|()| self.value_of::<T>(&self.content));
        match (parsed, cached) {
            (Ok(state), _) => {
                self.is_dirty = false;
                if let Some(bytes) = self.encode() {
                    self.is_cache_failing = !save(&self.settings, bytes, false).await;
                }
                Ok(state)
            }
            (Err(error), Some(cached)) => {
                (self.settings.report)(error.clone());
                Ok(State {
                    error: Some(error),
                    ..cached
                })
            }
            (Err(error), None) => Err(error),
        }
    }

    pub(super) async fn run<T: DeserializeOwned>(self, state: watch::Sender<State<T>>) {
        let (settings, mut is_failing) = (Arc::clone(&self.settings), self.is_cache_failing);
        let (unsaved, mut newest) = watch::channel(Bytes::new());
        // A stalled disk must not delay the updates.
        let saving = async {
            while newest.changed().await.is_ok() {
                let bytes = newest.borrow_and_update().clone();
                is_failing = !save(&settings, bytes, is_failing).await;
            }
        };
        tokio::join!(self.publish(state, unsaved), saving);
    }

    async fn publish<T: DeserializeOwned>(
        mut self,
        state: watch::Sender<State<T>>,
        unsaved: watch::Sender<Bytes>,
    ) {
        loop {
            let mut error = self.receive().await.err().map(FollowError::Store);
            let mut value = None;
            if self.is_dirty {
                match self.value_of::<T>(&self.content) {
                    Ok(parsed) => value = Some(parsed.value),
                    Err(invalid) => error = error.or(Some(invalid)),
                }
            }
            let (is_new, previous) = (value.is_some(), state.borrow().error.clone());
            state.send_if_modified(|state| {
                state.error.clone_from(&error);
                if let Some(value) = value {
                    state.value = value;
                }
                if is_new || !self.is_dirty {
                    state.revision = self.content.revision;
                }
                is_new
            });
            if let Some(error) = error
                && !previous.is_some_and(|it| it == error || (is_outage(&it) && is_outage(&error)))
            {
                (self.settings.report)(error);
            }
            if is_new {
                self.is_dirty = false;
                if let Some(bytes) = self.encode() {
                    unsaved.send_replace(bytes);
                }
            }
        }
    }

    /// Applies the waiting updates, and returns the result of the last. Cancel safe.
    async fn receive(&mut self) -> Result<(), WatchError> {
        let updates = self.updates.next().await.expect("a feed never ends");
        let mut result = Ok(());
        for update in updates {
            result = update.map(|update| self.apply(update));
        }
        result
    }

    fn apply(&mut self, update: Update) {
        let (content, encoding) = (&mut self.content, self.settings.encoding);
        let offset = content.prefix.len();
        // Copies keep no response in memory.
        let name_of = |kv: &KeyValue| Some(str::from_utf8(kv.key.get(offset..)?).ok()?.to_owned());
        let is_included = |kv: &KeyValue| encoding.includes(&kv.key, &kv.value, kv.lease);
        match update {
            Update::Snapshot(kvs, revision) => {
                let kvs = kvs.iter().filter(|kv| is_included(kv));
                let keys = kvs.filter_map(|kv| Some((name_of(kv)?, kv.value.to_vec())));
                let old = std::mem::replace(&mut content.keys, keys.collect());
                self.is_dirty |= old != content.keys;
                content.revision = revision;
            }
            Update::Events(events) => {
                for event in events {
                    let Some(kv) = &event.kv else { continue };
                    content.revision = kv.mod_revision;
                    let Some(name) = name_of(kv) else { continue };
                    if event.r#type() == EventType::Put && is_included(kv) {
                        let old = content.keys.insert(name, kv.value.to_vec());
                        self.is_dirty |= old.is_none_or(|old| old != kv.value[..]);
                    } else {
                        self.is_dirty |= content.keys.remove(&name).is_some();
                    }
                }
            }
        }
    }

    async fn load<T: DeserializeOwned>(&mut self) -> Option<State<T>> {
        let path = self.settings.cache.clone()?;
        let (file, wanted) = (path.clone(), self.content.clone());
        let loaded = spawn_blocking(move || cache::load(&file, &wanted)).await;
        let message = match loaded.ok()?.transpose()? {
            Ok(cached) => match self.value_of(&cached) {
                Ok(state) => {
                    (self.content.keys, self.content.revision) = (cached.keys, cached.revision);
                    return Some(state);
                }
                Err(error) => error.to_string(),
            },
            Err(error) => error.to_string(),
        };
        (self.settings.report)(FollowError::Cache { path, message });
        None
    }

    fn value_of<T: DeserializeOwned>(&self, content: &Content) -> Result<State<T>, FollowError> {
        let keys = content.keys.iter();
        let keys = keys.map(|(name, value)| (name.as_bytes(), value.as_slice()));
        match key_document::parse(keys, self.settings.encoding) {
            Ok(value) => Ok(State {
                value: Arc::new(value),
                revision: content.revision,
                error: None,
            }),
            Err(error) => Err(FollowError::Invalid {
                key: format!("{}{}", content.prefix, error.key()),
                message: error.to_string(),
            }),
        }
    }

    /// The contents of the cache, if there is one.
    fn encode(&self) -> Option<Bytes> {
        self.settings
            .cache
            .is_some()
            .then(|| cache::encode(&self.content).into())
    }
}

/// Returns whether it succeeded. Only the first of several errors is reported.
async fn save(settings: &Settings, bytes: Bytes, was_failing: bool) -> bool {
    let path = settings.cache.clone().unwrap_or_default();
    let file = path.clone();
    let Ok(Err(error)) = spawn_blocking(move || cache::save(&file, &bytes)).await else {
        return true;
    };
    if !was_failing {
        let message = format!("failed to write it: {error}");
        (settings.report)(FollowError::Cache { path, message });
    }
    false
}

fn is_outage(error: &FollowError) -> bool {
    matches!(error, FollowError::Store(WatchError::Unavailable(it)) if is_transient(it))
}

fn updates(client: &Client, settings: &Settings) -> Updates {
    let prefix = settings.prefix.as_bytes();
    let (key, range_end) = if settings.is_one_key {
        (Bytes::copy_from_slice(prefix), Bytes::new())
    } else {
        (range_start(prefix), prefix_end(prefix))
    };
    let request = WatchCreateRequest {
        key,
        range_end,
        progress_notify: true,
        ..Default::default()
    };
    // Reading again after an outage also finds a revert whose revisions have been used again.
    let options = FeedOptions {
        snapshots: true,
        retries: false,
    };
    let start = (Feed::new(client, request, options), BACKOFF, false);
    let updates = stream::unfold(start, |(mut feed, mut backoff, has_failed)| async move {
        match has_failed {
            true => backoff.wait().await,
            false => backoff.reset(),
        }
        let update = feed.next(drop).await;
        let has_failed = update.is_err();
        Some((update, (feed, backoff, has_failed)))
    });
    updates.ready_chunks(UPDATES_MAX).boxed()
}
