//! Key sets that a node fetches by URL. One task per set keeps it up to date.

mod file;
mod status;

use std::path::Path;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Weak};
use std::time::SystemTime;

use bytes::Bytes;
use file::KeyFile;
use http::header;
use parking_lot::Mutex;
use proxy_client::{Client, ClientOptions, Limits, Permits};
use proxy_config::filter::jwt::{KeySet, RemoteJwks, SkippedKeys};
use serde::Deserialize;
use status::{Fetched, Status};
use tokio::runtime::Handle;
use tokio::sync::watch;
use tokio::task::AbortHandle;
use tokio::time::{Instant, timeout};

use crate::api::factory::StartError;
use crate::api::metrics::{Metric, MetricSink, MetricValue};
use crate::discovery;

/// The maximum size of a key server's response.
const RESPONSE_BYTES_MAX: usize = 1 << 20;

const FETCHES: Metric = Metric {
    name: "jwks_fetches",
    help: "Fetches of a key set: `success` or `failure`",
};
const KEYS: Metric = Metric {
    name: "jwks_keys",
    help: "Usable keys in a fetched key set",
};
const AGE: Metric = Metric {
    name: "jwks_age_seconds",
    help: "Time since the last successful fetch of a key set; absent until there is one",
};

/// The fetched key sets of a node. Filters of a namespace with equal `jwks` settings share one.
#[derive(Debug, Default)]
pub struct KeySets(Mutex<Vec<Weak<RemoteKeys>>>);

impl KeySets {
    /// Returns the running key set with these settings, or starts it. It may read files.
    pub(crate) fn get_or_start(
        &self,
        settings: &Arc<RemoteJwks>,
        namespace: &Arc<str>,
        permits: Option<Permits>,
        cache_dir: Option<&Path>,
    ) -> Result<Arc<RemoteKeys>, StartError> {
        let mut all = self.0.lock();
        all.retain(|keys| keys.strong_count() > 0);
        let mut running = all
            .iter()
            .filter_map(Weak::upgrade)
            .filter(|it| it.namespace == *namespace);
        if let Some(keys) = running.find(|keys| keys.shared.settings == *settings) {
            return Ok(keys);
        }
        let keys = Arc::new(RemoteKeys::start(settings, namespace, permits, cache_dir)?);
        all.push(Arc::downgrade(&keys));
        Ok(keys)
    }
}

/// One key set. Dropping it stops the fetches.
pub(crate) struct RemoteKeys {
    /// Decides which addresses the fetches may reach.
    namespace: Arc<str>,
    shared: Arc<Shared>,
    task: AbortHandle,
}

struct Shared {
    settings: Arc<RemoteJwks>,
    status: watch::Sender<Status>,
    /// Outside `status`, so that a request with a cached token takes no lock.
    generation: AtomicU64,
}

impl RemoteKeys {
    fn start(
        settings: &Arc<RemoteJwks>,
        namespace: &Arc<str>,
        permits: Option<Permits>,
        cache_dir: Option<&Path>,
    ) -> Result<Self, StartError> {
        let failed = |error: &dyn std::error::Error| {
            StartError(format!("cannot fetch keys from {settings}: {error}"))
        };
        let options = ClientOptions {
            ca: settings.trusted_ca.clone(),
            ..ClientOptions::default()
        };
        let client = Client::new(options).map_err(|error| failed(&error))?;
        let runtime = Handle::try_current().map_err(|error| failed(&error))?;
        let file = cache_dir.map(|dir| KeyFile::new(dir, settings));
        let shared = Arc::new(Shared::new(settings, file.as_ref()));
        let task = runtime.spawn(shared.clone().keep_fresh(client.restricted(permits), file));
        Ok(Self {
            namespace: namespace.clone(),
            shared,
            task: task.abort_handle(),
        })
    }

    /// Changes whenever the keys do. Read it before [`Self::keys`], so that a result from old keys
    /// never gets the new number.
    pub(crate) fn generation(&self) -> u64 {
        self.shared.generation.load(Ordering::Acquire)
    }

    /// `None` until the keys have been fetched once, by this process or an earlier one.
    pub(crate) fn keys(&self) -> Option<Arc<KeySet>> {
        Some(self.shared.status.borrow().fetched.as_ref()?.keys.clone())
    }

    /// Waits for the fetch in flight, or else for a new one. Returns false at once if requests have
    /// caused a fetch too recently.
    pub(crate) async fn refresh(&self) -> bool {
        let mut attempts = None;
        self.shared.status.send_if_modified(|status| {
            let has_started = status.demand_fetch(Instant::now());
            attempts = status.is_fetching.then(|| status.attempts());
            has_started
        });
        let Some(attempts) = attempts else {
            return false;
        };
        let mut updates = self.shared.status.subscribe();
        updates
            .wait_for(|status| status.attempts() > attempts)
            .await
            .is_ok()
    }

    pub(crate) fn report(&self, issuer: &str, sink: &mut dyn MetricSink) {
        let status = self.shared.status.borrow().clone();
        let issuer = ("issuer", issuer);
        for (result, count) in [("success", status.successes), ("failure", status.failures)] {
            sink.report(
                &FETCHES,
                &[issuer, ("result", result)],
                MetricValue::Counter(count),
            );
        }
        let keys = status
            .fetched
            .as_ref()
            .map_or(0, |fetched| fetched.keys.keys().len());
        sink.report(&KEYS, &[issuer], MetricValue::Gauge(keys as f64));
        if let Some(fetched) = status.fetched {
            let age = fetched.time.elapsed().unwrap_or_default();
            sink.report(&AGE, &[issuer], MetricValue::Gauge(age.as_secs_f64()));
        }
    }
}

impl Drop for RemoteKeys {
    fn drop(&mut self) {
        self.task.abort();
    }
}

/// Fetches the keys once, and discards them.
pub(crate) async fn check(settings: &Arc<RemoteJwks>, client: &Client) -> Result<(), String> {
    let (keys, _) = Shared::new(settings, None).fetch(client).await?;
    match keys.keys().is_empty() {
        true => Err("the key set has no usable key".to_owned()),
        false => Ok(()),
    }
}

impl Shared {
    fn new(settings: &Arc<RemoteJwks>, file: Option<&KeyFile>) -> Self {
        Self {
            settings: settings.clone(),
            status: watch::Sender::new(Status::new(file.and_then(KeyFile::load))),
            generation: AtomicU64::new(0),
        }
    }

    async fn keep_fresh(self: Arc<Self>, client: Client, file: Option<KeyFile>) {
        let mut updates = self.status.subscribe();
        // Each is logged when it changes, not for every fetch.
        let (mut last_skipped, mut last_error) = (SkippedKeys::default(), None);
        loop {
            match self.fetch(&client).await {
                Ok((keys, skipped)) => {
                    if !skipped.is_empty() && skipped != last_skipped {
                        tracing::info!(url = %self.settings, reason = %skipped, "skipped keys of a key set");
                    }
                    (last_skipped, last_error) = (skipped, None);
                    let keys = Arc::new(keys);
                    self.record_success(keys.clone());
                    if let Some(file) = file.clone() {
                        let _ = tokio::task::spawn_blocking(move || file.save(&keys)).await;
                    }
                }
                Err(error) => {
                    if last_error.as_ref() != Some(&error) {
                        self.log_failure(&error);
                    }
                    last_error = Some(error);
                    self.status.send_modify(Status::fail);
                }
            }
            let delay = self
                .status
                .borrow()
                .next_fetch_in(self.settings.refresh, rand::random());
            let demanded = async { updates.wait_for(|status| status.is_fetching).await.is_ok() };
            if timeout(delay, demanded).await.is_err() {
                self.status.send_modify(|status| status.is_fetching = true);
            }
        }
    }

    /// The error is for the log.
    async fn fetch(&self, client: &Client) -> Result<(KeySet, SkippedKeys), String> {
        let url = match self.settings.discovers {
            true => self
                .discover(client)
                .await
                .map_err(|error| format!("discovery failed: {error}"))?,
            false => self.settings.url.uri().to_string(),
        };
        KeySet::from_fetched(&self.get(client, url).await?).map_err(|error| error.to_string())
    }

    /// The key set's URL. It is read for every fetch, because the issuer may move its keys.
    async fn discover(&self, client: &Client) -> Result<String, String> {
        /// Issuers without a login, such as Kubernetes, publish little more.
        #[derive(Deserialize)]
        struct Document {
            issuer: String,
            jwks_uri: String,
        }

        let issuer = &self.settings.url;
        let body = self.get(client, discovery::document_url(issuer)).await?;
        let json = body.strip_prefix("\u{feff}".as_bytes()).unwrap_or(&body);
        let found: Document = serde_json::from_slice(json)
            .map_err(|_| "the response is not JSON with `issuer` and `jwks_uri`")?;
        discovery::check(issuer, &found.issuer, [&found.jwks_uri])?;
        Ok(found.jwks_uri)
    }

    async fn get(&self, client: &Client, url: String) -> Result<Bytes, String> {
        let accepted = "application/json, application/jwk-set+json, */*";
        let request = http::Request::get(url).header(header::ACCEPT, accepted);
        let request = request
            .body(Bytes::new())
            .map_err(|error| error.to_string())?;
        let limits = Limits {
            timeout: self.settings.timeout,
            body_bytes_max: RESPONSE_BYTES_MAX,
        };
        let response = client
            .send(request, limits)
            .await
            .map_err(|error| error.to_string())?;
        if !response.status.is_success() {
            return Err(format!("the server responded with {}", response.status));
        }
        Ok(response.body)
    }

    fn record_success(&self, keys: Arc<KeySet>) {
        if self.status.borrow().is_failing() {
            tracing::info!(url = %self.settings, "fetched the key set again");
        }
        self.status.send_modify(|status| {
            if status.succeed(Fetched {
                keys,
                time: SystemTime::now(),
            }) {
                self.generation.fetch_add(1, Ordering::Release);
            }
        });
    }

    fn log_failure(&self, error: &str) {
        let consequence = match self.status.borrow().fetched {
            Some(_) => "the previous keys stay in use",
            None => "requests with a token get a 503",
        };
        tracing::warn!(url = %self.settings, error, "failed to fetch a key set; {consequence}");
    }
}
