//! Keeps one key or the keys below a prefix current, as a value of the program's own type.

mod cache;
mod error;
mod follower;

use std::marker::PhantomData;
use std::path::PathBuf;
use std::pin::Pin;
use std::sync::Arc;

use key_document::Encoding;
use serde::de::DeserializeOwned;
use tokio::sync::watch;
use tokio::task::JoinSet;

pub use self::error::FollowError;
use self::follower::{Follower, Settings, State};
use crate::client::Client;

/// A value that follows the store, until it and its clones are dropped.
#[derive(Debug)]
pub struct Followed<T> {
    state: watch::Receiver<State<T>>,
    task: Arc<JoinSet<()>>,
}

/// A request to follow keys. Awaiting it gives the first value, and fails if there is none.
#[must_use = "await it to follow the prefix"]
pub struct FollowRequest<T> {
    client: Client,
    settings: Settings,
    value: PhantomData<fn() -> T>,
}

impl Client {
    /// Follows the keys that start with `prefix`, which usually ends in `/`.
    ///
    /// The rest of each key names a field or a map entry, and `/` nests them. A map of plain values
    /// gets the whole rest as its key. A `String` gets the exact value. Numbers, booleans and enum
    /// variants may have whitespace around them, and anything else is JSON. Keys that are not UTF-8
    /// are ignored, and so are those of locks, as over HTTP.
    pub fn follow<T>(&self, prefix: impl Into<String>) -> FollowRequest<T> {
        let settings = Settings {
            prefix: prefix.into(),
            is_one_key: false,
            encoding: Encoding::Text,
            cache: None,
            report: Box::new(|error: FollowError| tracing::warn!("{error}")),
        };
        FollowRequest {
            client: self.clone(),
            settings,
            value: PhantomData,
        }
    }

    /// Follows one key, such as a JSON document that a schema checks as a whole. A missing key is
    /// like an empty prefix, so an `Option` is then `None`.
    pub fn follow_key<T>(&self, key: impl Into<String>) -> FollowRequest<T> {
        let mut request = self.follow(key);
        request.settings.is_one_key = true;
        request
    }
}

impl<T> FollowRequest<T> {
    /// Reads every value as JSON, as `skein kv apply --values json` writes it, so that `4` and
    /// `"4"` differ. Serde's `flatten`, `tag` and `untagged` need this for strings such as `"1.10"`.
    pub fn json_values(mut self) -> Self {
        self.settings.encoding = Encoding::Json;
        self
    }

    /// Keeps the last good keys in a file that only its owner can read. The program starts from it
    /// if the store's keys are invalid, or cannot be read within 3 s.
    ///
    /// The file is not used for another mesh. A mesh is recognised by the login's trust domain,
    /// or else by a CA in the client's CA file, or else by the host of an endpoint.
    pub fn cache(mut self, path: impl Into<PathBuf>) -> Self {
        self.settings.cache = Some(path.into());
        self
    }

    /// Passes each new error to `report`, which must not block, instead of to `tracing`.
    pub fn on_error(mut self, report: impl Fn(FollowError) + Send + Sync + 'static) -> Self {
        self.settings.report = Box::new(report);
        self
    }
}

impl<T: DeserializeOwned + Send + Sync + 'static> IntoFuture for FollowRequest<T> {
    type Output = Result<Followed<T>, FollowError>;
    type IntoFuture = Pin<Box<dyn Future<Output = Self::Output> + Send>>;

    fn into_future(self) -> Self::IntoFuture {
        Box::pin(async move {
            let mut follower = Follower::new(&self.client, self.settings);
            let (sender, state) = watch::channel(follower.start::<T>().await?);
            let mut task = JoinSet::new();
            task.spawn(follower.run(sender));
            Ok(Followed {
                state,
                task: Arc::new(task),
            })
        })
    }
}

impl<T> Followed<T> {
    /// The last good value. It is always from one revision of the store.
    pub fn current(&self) -> Arc<T> {
        Arc::clone(&self.state.borrow().value)
    }

    /// A revision of the store that had the current value. The next [`Followed::current`] is at
    /// least as new, unless the store is reverted. It is 0 for a value from a cache of 0.5.
    pub fn revision(&self) -> i64 {
        self.state.borrow().revision
    }

    /// Waits until there is a newer value than at the previous call. Cancel safe.
    ///
    /// # Panics
    /// If `T`'s deserializer or the error callback has panicked.
    pub async fn changed(&mut self) {
        self.state
            .changed()
            .await
            .expect("the task that follows the prefix is running");
    }

    /// Whether the value may be out of date. [`Followed::error`] gives the cause.
    pub fn is_stale(&self) -> bool {
        self.error().is_some() || self.state.has_changed().is_err()
    }

    /// Why the value is stale: the store is unavailable, or its keys are invalid.
    pub fn error(&self) -> Option<FollowError> {
        self.state.borrow().error.clone()
    }
}

impl<T> Clone for Followed<T> {
    fn clone(&self) -> Self {
        Self {
            state: self.state.clone(),
            task: Arc::clone(&self.task),
        }
    }
}
