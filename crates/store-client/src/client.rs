//! The client, and the failover loop of reads.
//!
//! A call is a closure over a channel, so every gRPC service of the client port fails over in the
//! same way and under one deadline.

mod write;

use std::future::Future;
use std::sync::Arc;
use std::time::Duration;

use mesh_identity::TrustDomain;
use parking_lot::{Mutex, MutexGuard};
use tls::Dialer;
use tokio::task::JoinSet;
use tokio::time::{Instant, timeout_at};
use tonic::Status;

use crate::channel::CallChannel;
use crate::credentials::{Authenticator, Credentials};
use crate::endpoint::Endpoint;
use crate::endpoint_set::EndpointSet;
use crate::error::{ClientError, Tried, is_retryable_read, timeout_reason};
use crate::identity::Refreshes;
use crate::selection::{CallKind, Selection};

/// Timeouts, TLS settings and credentials of a client.
#[derive(Debug, Clone)]
pub struct ClientOptions {
    /// The total time for one call, across all endpoints.
    pub deadline: Duration,
    /// The connect timeout for each endpoint.
    pub connect_timeout: Duration,
    /// TLS settings, used for `https://` endpoints and for endpoints without a scheme.
    pub tls: Option<Dialer>,
    /// The user to authenticate as. Without it, calls need auth to be disabled or a client
    /// certificate.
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

/// A call that was served by an endpoint other than the preferred one.
#[derive(Debug, Clone, PartialEq, Eq)]
#[non_exhaustive]
pub struct Failover {
    /// The endpoint that responded, as `HOST:PORT`.
    pub endpoint: String,
    /// The endpoints that were skipped, with the reasons.
    pub skipped: Vec<Tried>,
}

#[derive(Debug, Clone)]
struct Login {
    trust_domain: TrustDomain,
    refreshes: Arc<Refreshes>,
}

/// A client of one store cluster. Clones share the connections and the preferred endpoint.
#[derive(Debug, Clone)]
pub struct Client {
    endpoints: EndpointSet,
    last_failover: Arc<Mutex<Option<Failover>>>,
    options: ClientOptions,
    authenticator: Authenticator,
    login: Option<Login>,
    /// What follows the members or renews a login. It is aborted when the last clone is dropped.
    _task: Option<Arc<JoinSet<()>>>,
}

impl Client {
    /// Creates a client for `endpoints` (`HOST:PORT`, optionally with `http://` or `https://`).
    /// They are tried in this order, nodes with quorum first. Connects on first use. Must be called
    /// inside a tokio runtime.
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
            .collect::<Result<Vec<_>, _>>()?;
        Ok(Self {
            endpoints: EndpointSet::new(endpoints).ok_or(ClientError::NoEndpoint)?,
            last_failover: Arc::default(),
            authenticator: Authenticator::new(options.credentials.clone()),
            options,
            login: None,
            _task: None,
        })
    }

    /// A clone with another total time for each call.
    #[must_use]
    pub fn with_deadline(&self, deadline: Duration) -> Self {
        let mut client = self.clone();
        client.options.deadline = deadline;
        client
    }

    /// A clone whose failovers are not reported by [`Client::last_failover`].
    pub(crate) fn for_background(&self) -> Self {
        Self {
            last_failover: Arc::default(),
            ..self.clone()
        }
    }

    pub(crate) fn with_login(self, trust_domain: TrustDomain, refreshes: Arc<Refreshes>) -> Self {
        Self {
            login: Some(Login {
                trust_domain,
                refreshes,
            }),
            ..self
        }
    }

    /// What identifies the mesh without a connection to it. Two clients of one mesh share a name.
    pub(crate) fn mesh_names(&self) -> Vec<Vec<u8>> {
        let cas = self.options.tls.as_ref().map(Dialer::ca_keys);
        match (&self.login, cas) {
            (Some(login), _) => vec![login.trust_domain.as_str().into()],
            (None, Some(cas @ [_, ..])) => cas.iter().map(|it| it.to_vec()).collect(),
            // The port that a service gets for its keys may change at each start.
            _ => Vec::from_iter(self.endpoints.order().map(|index| {
                let address = self.endpoints.get(index).address.as_str();
                address
                    .rsplit_once(':')
                    .map_or(address, |(host, _)| host)
                    .into()
            })),
        }
    }

    /// Runs `task` for as long as the client or a clone of it exists.
    pub(crate) fn with_task(self, task: impl Future<Output = ()> + Send + 'static) -> Self {
        let mut set = JoinSet::new();
        set.spawn(task);
        Self {
            _task: Some(Arc::new(set)),
            ..self
        }
    }

    /// Runs a read-only call on one endpoint after another until one responds. Each attempt but the
    /// last gets half of the remaining time, so an endpoint that hangs cannot use it all.
    ///
    /// # Errors
    /// [`ClientError::Unavailable`] if no endpoint responded, otherwise the server's error.
    pub async fn read<T, F, Fut>(&self, call: F) -> Result<T, ClientError>
    where
        F: Fn(CallChannel) -> Fut,
        Fut: Future<Output = Result<T, Status>>,
    {
        let deadline = Instant::now() + self.options.deadline;
        let mut selection = self.selection(CallKind::Read, deadline);
        // A sole endpoint has the whole timeout.
        let whole = (selection.remaining() == 1).then_some(self.options.deadline);
        while let Some(index) = selection.next().await {
            let left = deadline.saturating_duration_since(Instant::now());
            let share = if selection.remaining() > 1 {
                left / 2
            } else {
                left
            };
            let share_end = Instant::now() + share;
            let attempt = self.attempt(self.endpoints.get(index), share_end, &call);
            let timed_out = || timeout_reason(whole.unwrap_or(share));
            match timeout_at(share_end, attempt).await {
                // After a stall, the transport's own timeout can come first.
                Ok(Err(status)) if is_retryable_read(&status) && Instant::now() >= share_end => {
                    selection.fail(index, timed_out());
                }
                Ok(Err(status)) if is_retryable_read(&status) => {
                    selection.fail_with(index, &status);
                }
                Ok(result) => {
                    self.record_response(&selection, index);
                    return result.map_err(|status| ClientError::from_status(&status));
                }
                Err(_elapsed) => selection.fail(index, timed_out()),
            }
        }
        let tried = selection.tried();
        Err(ClientError::Unavailable { tried })
    }

    /// Selects the endpoint that a read would use now and makes it the preferred one, where watches
    /// start. Returns its index in the list given to [`Client::new`], or `None` if all are
    /// unreachable. A member that was discovered later has an index beyond that list.
    pub async fn select_endpoint(&self) -> Option<usize> {
        let deadline = Instant::now() + self.options.deadline;
        let mut selection = self.selection(CallKind::Read, deadline);
        let index = selection.next().await?;
        self.endpoints.prefer(index);
        Some(index)
    }

    /// The endpoint that the next call tries first, as `HOST:PORT`. After a successful call, this
    /// is the endpoint that responded.
    pub fn preferred_endpoint(&self) -> &str {
        &self.endpoints.preferred().address
    }

    /// The most recent call that skipped an endpoint, if any did.
    pub fn last_failover(&self) -> Option<Failover> {
        self.failover().clone()
    }

    fn selection(&self, kind: CallKind, deadline: Instant) -> Selection<'_> {
        Selection::new(
            &self.endpoints,
            kind,
            deadline,
            self.options.connect_timeout,
            self.login.as_ref().map(|it| &*it.refreshes),
        )
    }

    /// Records that the endpoint `index` responded to a call.
    fn record_response(&self, selection: &Selection<'_>, index: usize) {
        self.endpoints.prefer(index);
        let skipped = selection.skipped_before(index);
        if !skipped.is_empty() {
            let endpoint = self.endpoints.get(index).address.clone();
            *self.failover() = Some(Failover { endpoint, skipped });
        }
    }

    fn failover(&self) -> MutexGuard<'_, Option<Failover>> {
        self.last_failover.lock()
    }

    /// Makes the call on one endpoint. If the token is rejected, which happens before anything is
    /// executed, refreshes it and retries once.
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
            let channel = CallChannel::new(endpoint.channel(), deadline, token);
            match call(channel).await {
                Err(status) if !refresh && self.authenticator.should_refresh(&status) => {
                    refresh = true;
                }
                done => return done,
            }
        }
    }

    pub(crate) fn authenticator(&self) -> &Authenticator {
        &self.authenticator
    }

    pub(crate) fn endpoints(&self) -> &EndpointSet {
        &self.endpoints
    }

    pub(crate) fn options(&self) -> &ClientOptions {
        &self.options
    }
}

#[cfg(test)]
mod tests {
    use testkit::Ca;
    use tls::{PemSource, TlsFiles};
    use tokio::sync::oneshot;

    use super::*;

    #[tokio::test]
    async fn a_mesh_is_named_by_its_login_its_ca_or_its_hosts() {
        let client = |endpoint: &str, ca: Option<&str>| {
            let files = ca.map(|pem| TlsFiles {
                identity: None,
                trusted_ca: Some(PemSource::inline("ca", "test", pem)),
            });
            let options = ClientOptions {
                tls: files.map(|it| Dialer::tls(it).unwrap()),
                ..ClientOptions::default()
            };
            Client::new([endpoint], options).unwrap()
        };
        let names = |endpoint, ca| client(endpoint, ca).mesh_names();
        let cas = [Ca::new("mesh"), Ca::new("mesh")];
        let [own, other] = cas.each_ref().map(|it| Some(it.pem()));
        assert_eq!(names("127.0.0.1:1", own), names("127.0.0.2:1", own));
        assert_ne!(names("127.0.0.1:1", own), names("127.0.0.1:1", other));
        assert_eq!(names("127.0.0.1:1", None), names("127.0.0.1:2", None));
        assert_ne!(names("127.0.0.1:1", None), names("127.0.0.2:1", None));
        let login =
            || client("127.0.0.1:1", own).with_login(TrustDomain::generate(), Arc::default());
        assert_ne!(login().mesh_names(), login().mesh_names());
    }

    #[tokio::test]
    async fn the_task_ends_with_the_last_watcher() {
        let (mut running, mut ended) = oneshot::channel::<()>();
        let client = Client::new(["127.0.0.1:1"], ClientOptions::default()).unwrap();
        let client = client.with_task(async move { running.closed().await });
        let watcher = client.watch(Default::default());
        drop(client);
        tokio::task::yield_now().await;
        assert_eq!(ended.try_recv(), Err(oneshot::error::TryRecvError::Empty));
        drop(watcher);
        ended.await.unwrap_err();
    }
}
