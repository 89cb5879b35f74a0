//! The client: an ordered set of endpoints and the two ways to call them.
//!
//! Owns which endpoint is tried when, and the deadline of a whole call. The call itself is a
//! closure over a channel, so any gRPC service of the client port fails over alike.

use std::future::Future;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use tls::Dialer;
use tokio::time::{Instant, timeout_at};
use tonic::Status;

use crate::channel::CallChannel;
use crate::credentials::{Authenticator, Credentials};
use crate::endpoint::Endpoint;
use crate::error::{
    ClientError, Tried, WriteFailure, classify_write_failure, is_retryable_read, reason,
};
use crate::selection::{CallKind, Selection};

/// How a client connects, its times, and who calls.
#[derive(Debug, Clone)]
pub struct ClientOptions {
    /// How long one call may take over all endpoints together.
    pub deadline: Duration,
    /// How long one endpoint may take to accept a connection.
    pub connect_timeout: Duration,
    /// How TLS is spoken: with endpoints that are `https://…`, and those without a scheme.
    pub tls: Option<Dialer>,
    /// Who calls. Without, calls work only where auth is off.
    pub credentials: Option<Credentials>,
}

impl Default for ClientOptions {
    fn default() -> Self {
        Self {
            deadline: Duration::from_secs(10),
            connect_timeout: Duration::from_secs(2),
            tls: None,
            credentials: None,
        }
    }
}

/// A call that was served by another endpoint than the preferred one.
#[derive(Debug, Clone, PartialEq, Eq)]
#[non_exhaustive]
pub struct Failover {
    /// The endpoint that responded, as `HOST:PORT`.
    pub endpoint: String,
    /// The endpoints that were passed over, and why.
    pub skipped: Vec<Tried>,
}

/// A client of one mesh. A clone shares connections and the memory of which endpoint answers.
#[derive(Debug, Clone)]
pub struct Client {
    endpoints: Arc<[Endpoint]>,
    /// The endpoint that answered last; calls begin there.
    preferred: Arc<AtomicUsize>,
    last_failover: Arc<Mutex<Option<Failover>>>,
    options: ClientOptions,
    authenticator: Authenticator,
}

impl Client {
    /// A client of the nodes at `endpoints` (`HOST:PORT`, perhaps after `http://` or `https://`),
    /// tried in this order, those with quorum first. Connects on first use; must be called inside a tokio runtime.
    ///
    /// # Errors
    /// [`ClientError::NoEndpoint`] and [`ClientError::BadEndpoint`].
    pub fn new<E: AsRef<str>>(
        endpoints: impl IntoIterator<Item = E>,
        options: ClientOptions,
    ) -> Result<Self, ClientError> {
        let endpoints = endpoints
            .into_iter()
            .map(|text| {
                Endpoint::parse(text.as_ref(), options.connect_timeout, options.tls.as_ref())
            })
            .collect::<Result<Arc<[_]>, _>>()?;
        if endpoints.is_empty() {
            return Err(ClientError::NoEndpoint);
        }
        Ok(Self {
            endpoints,
            preferred: Arc::default(),
            last_failover: Arc::default(),
            authenticator: Authenticator::new(options.credentials.clone()),
            options,
        })
    }

    /// Runs a call that changes nothing, on one endpoint after the other until one answers. An
    /// endpoint that hangs gets half of the remaining time only, unless it is the last.
    ///
    /// # Errors
    /// [`ClientError::Unavailable`] when none answered, otherwise the answer's error.
    pub async fn read<T, F, Fut>(&self, call: F) -> Result<T, ClientError>
    where
        F: Fn(CallChannel) -> Fut,
        Fut: Future<Output = Result<T, Status>>,
    {
        let deadline = Instant::now() + self.options.deadline;
        let mut selection = Selection::new(self, CallKind::Read, deadline);
        while let Some(index) = selection.next().await {
            let left = deadline.saturating_duration_since(Instant::now());
            let share = if selection.remaining() > 1 {
                left / 2
            } else {
                left
            };
            let share_end = Instant::now() + share;
            let attempt = self.attempt(&self.endpoints[index], share_end, &call);
            match timeout_at(share_end, attempt).await {
                Ok(Err(status)) if is_retryable_read(&status) => {
                    selection.fail(index, reason(&status));
                }
                Ok(result) => {
                    self.record_response(&selection, index);
                    return result.map_err(|status| ClientError::from_status(&status));
                }
                Err(_elapsed) => selection.fail(index, timeout_reason(share)),
            }
        }
        let tried = selection.tried();
        Err(ClientError::Unavailable { tried })
    }

    /// Runs a call that changes something. Goes on with the next endpoint only if the change
    /// surely was not proposed: never sent, or answered with `skein-proposed: no`. It is sent only
    /// to an endpoint that has just responded, so one that is silent does not leave it in doubt.
    ///
    /// # Errors
    /// [`ClientError::OutcomeUnknown`] when it may have happened, [`ClientError::Unavailable`]
    /// when it surely did not, otherwise the answer's error.
    pub async fn write<T, F, Fut>(&self, call: F) -> Result<T, ClientError>
    where
        F: Fn(CallChannel) -> Fut,
        Fut: Future<Output = Result<T, Status>>,
    {
        let deadline = Instant::now() + self.options.deadline;
        let mut selection = Selection::new(self, CallKind::Write, deadline);
        while let Some(index) = selection.next().await {
            let endpoint = &self.endpoints[index];
            let unknown = |reason| {
                // It may hang: the next call begins with another one.
                endpoint.set_verified(false);
                self.prefer((index + 1) % self.endpoints.len());
                ClientError::OutcomeUnknown {
                    endpoint: endpoint.address.clone(),
                    reason,
                }
            };
            let attempt = self.attempt(endpoint, deadline, &call);
            match timeout_at(deadline, attempt).await {
                Ok(Ok(response)) => {
                    endpoint.set_verified(true);
                    self.record_response(&selection, index);
                    return Ok(response);
                }
                Ok(Err(status)) => match classify_write_failure(&status) {
                    WriteFailure::TryNextEndpoint => selection.fail(index, reason(&status)),
                    WriteFailure::Final => {
                        self.record_response(&selection, index);
                        return Err(ClientError::from_status(&status));
                    }
                    WriteFailure::Unknown => return Err(unknown(reason(&status))),
                },
                Err(_elapsed) => return Err(unknown(timeout_reason(self.options.deadline))),
            }
        }
        let tried = selection.tried();
        Err(ClientError::Unavailable { tried })
    }

    /// Selects the endpoint that a read would use now, and makes it the preferred one, where watches
    /// begin. Returns its index among the endpoints as they were given; `None` if all are unreachable.
    pub async fn select_endpoint(&self) -> Option<usize> {
        let deadline = Instant::now() + self.options.deadline;
        let mut selection = Selection::new(self, CallKind::Read, deadline);
        let index = selection.next().await?;
        self.prefer(index);
        Some(index)
    }

    /// The endpoint where the next call begins, as `HOST:PORT`. After a call that succeeded, it is
    /// the one that responded.
    pub fn preferred_endpoint(&self) -> &str {
        &self.endpoints[self.preferred.load(Ordering::Relaxed)].address
    }

    /// The latest call that passed over an endpoint, if any did.
    pub fn last_failover(&self) -> Option<Failover> {
        self.failover().clone()
    }

    /// Records that the endpoint `index` responded to a call.
    fn record_response(&self, selection: &Selection<'_>, index: usize) {
        self.prefer(index);
        let skipped = selection.skipped_before(index);
        if !skipped.is_empty() {
            let endpoint = self.endpoints[index].address.clone();
            *self.failover() = Some(Failover { endpoint, skipped });
        }
    }

    fn failover(&self) -> MutexGuard<'_, Option<Failover>> {
        self.last_failover
            .lock()
            .unwrap_or_else(PoisonError::into_inner)
    }

    /// One call at one endpoint; a second one if the first came with an old token, which is refused
    /// before anything is done.
    async fn attempt<T, F, Fut>(
        &self,
        endpoint: &Endpoint,
        deadline: Instant,
        call: &F,
    ) -> Result<T, Status>
    where
        F: Fn(CallChannel) -> Fut,
        Fut: Future<Output = Result<T, Status>>,
    {
        let mut refresh = false;
        loop {
            let token = self
                .authenticator
                .token(endpoint, deadline, refresh)
                .await?;
            let channel = CallChannel::new(endpoint.channel.clone(), deadline, token);
            match call(channel).await {
                Err(status) if !refresh && self.authenticator.should_refresh(&status) => {
                    refresh = true
                }
                done => return done,
            }
        }
    }

    pub(crate) fn authenticator(&self) -> &Authenticator {
        &self.authenticator
    }

    /// Every endpoint's index once, the one that answered last first.
    pub(crate) fn order(&self) -> impl Iterator<Item = usize> + use<> {
        let (first, count) = (self.preferred.load(Ordering::Relaxed), self.endpoints.len());
        (0..count).map(move |step| (first + step) % count)
    }

    pub(crate) fn endpoint(&self, index: usize) -> &Endpoint {
        &self.endpoints[index]
    }

    pub(crate) fn prefer(&self, index: usize) {
        self.preferred.store(index, Ordering::Relaxed);
    }

    pub(crate) fn options(&self) -> &ClientOptions {
        &self.options
    }
}

impl Endpoint {
    pub(crate) fn tried(&self, reason: String) -> Tried {
        Tried {
            endpoint: self.address.clone(),
            reason,
        }
    }
}

pub(crate) fn timeout_reason(waited: Duration) -> String {
    let seconds = waited.as_secs_f32();
    if seconds < 1.0 {
        format!("no answer within {:.0} ms", seconds * 1000.0)
    } else {
        format!("no answer within {seconds:.1} s")
    }
}
