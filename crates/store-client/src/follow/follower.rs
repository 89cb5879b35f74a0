//! The task that applies a feed to a copy of the keys, and publishes and caches each good value.

use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use futures_util::stream::{self, BoxStream, StreamExt};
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
use super::parse::parse;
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
    pub(super) cache: Option<PathBuf>,
    pub(super) report: Box<dyn Fn(FollowError) + Send + Sync>,
}

#[derive(Debug)]
pub(super) struct State<T> {
    pub(super) value: Arc<T>,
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
            updates: updates(client, settings.prefix.as_bytes()),
            content: Content {
                prefix: settings.prefix.clone(),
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
            .and_then(|()| value_of::<T>(&self.content));
        match (parsed, cached) {
            (Ok(value), _) => {
                self.is_dirty = false;
                if let Some(bytes) = self.encode() {
                    self.is_cache_failing = !save(&self.settings, bytes, false).await;
                }
                Ok(State { value, error: None })
            }
            (Err(error), Some(value)) => {
                (self.settings.report)(error.clone());
                Ok(State {
                    value,
                    error: Some(error),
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
                match value_of::<T>(&self.content) {
                    Ok(parsed) => value = Some(parsed),
                    Err(invalid) => error = error.or(Some(invalid)),
                }
            }
            let (is_new, previous) = (value.is_some(), state.borrow().error.clone());
            state.send_if_modified(|state| {
                state.error.clone_from(&error);
                if let Some(value) = value {
                    state.value = value;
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
        let Content { prefix, keys } = &mut self.content;
        // Copies keep no response in memory.
        let entry = |kv: KeyValue| {
            let name = str::from_utf8(kv.key.get(prefix.len()..)?).ok()?;
            Some((name.to_owned(), kv.value.to_vec()))
        };
        match update {
            Update::Snapshot(kvs, _) => {
                let old = std::mem::replace(keys, kvs.into_iter().filter_map(entry).collect());
                self.is_dirty |= old != *keys;
            }
            Update::Events(events) => {
                for event in events {
                    match (event.r#type(), event.kv.and_then(entry)) {
                        (EventType::Put, Some((name, value))) => {
                            self.is_dirty |= keys.get(&name) != Some(&value);
                            keys.insert(name, value);
                        }
                        (EventType::Delete, Some((name, _))) => {
                            self.is_dirty |= keys.remove(&name).is_some()
                        }
                        (_, None) => {}
                    }
                }
            }
        }
    }

    async fn load<T: DeserializeOwned>(&mut self) -> Option<Arc<T>> {
        let path = self.settings.cache.clone()?;
        let (file, prefix) = (path.clone(), self.settings.prefix.clone());
        let loaded = spawn_blocking(move || cache::load(&file, &prefix)).await;
        let message = match loaded.ok()?.transpose()? {
            Ok(content) => match value_of(&content) {
                Ok(value) => {
                    self.content = content;
                    return Some(value);
                }
                Err(error) => error.to_string(),
            },
            Err(error) => error.to_string(),
        };
        (self.settings.report)(FollowError::Cache { path, message });
        None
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

fn value_of<T: DeserializeOwned>(content: &Content) -> Result<Arc<T>, FollowError> {
    parse(&content.keys)
        .map(Arc::new)
        .map_err(|error| FollowError::Invalid {
            key: format!("{}{}", content.prefix, error.key.unwrap_or_default()),
            message: error.message,
        })
}

fn is_outage(error: &FollowError) -> bool {
    matches!(error, FollowError::Store(WatchError::Unavailable(it)) if is_transient(it))
}

fn updates(client: &Client, prefix: &[u8]) -> Updates {
    let request = WatchCreateRequest {
        key: range_start(prefix),
        range_end: prefix_end(prefix),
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
