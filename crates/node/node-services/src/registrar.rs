//! Registers this node's instances through a server, and keeps their lease alive.
//!
//! Each call carries all instances, so any call repairs what an earlier one missed, an expired
//! lease included. A node that stops leaves its registrations to expire: gossip already takes them
//! out of rotation, and they serve a restart while the store is down.

use std::net::{IpAddr, SocketAddr};
use std::sync::Arc;
use std::time::Duration;

use control_api::service::instances_client::InstancesClient;
use control_api::service::{self as api, RegisterRequest, RegisterResponse};
use lifecycle::Backoff;
use node_proxy::discovery::registrations::Registrations;
use node_trust::identity::local::LocalIdentity;
use proxy_config::compiled::TargetNode;
use proxy_server::ServiceListeners;
use tokio::sync::watch;
use tokio::time::{Instant, sleep, sleep_until};

use crate::instances::{Entry, InstanceState, Phase, RESUME_TIME, Table};
use crate::registration::LEASE_TTL;

/// Several renewals in a row may fail before the lease expires.
const RENEW_INTERVAL: Duration = Duration::from_secs(LEASE_TTL.as_secs() / 8);
/// The time for one call to one server.
const ATTEMPT_TIMEOUT: Duration = Duration::from_secs(3);
/// The wait after every server has failed.
const BACKOFF: Backoff = Backoff::new(Duration::from_millis(200), Duration::from_secs(5));
/// The shortest time between two calls, so that instances which start together share one.
const BATCH_DELAY: Duration = Duration::from_millis(20);

/// The task that registers instances.
pub(crate) struct Registrar {
    pub(crate) identity: LocalIdentity,
    pub(crate) node: TargetNode,
    /// The address to publish if the service port listens on all interfaces.
    pub(crate) advertised: IpAddr,
    pub(crate) table: watch::Receiver<Table>,
    pub(crate) listeners: watch::Receiver<Arc<ServiceListeners>>,
    pub(crate) registrations: Arc<Registrations>,
    /// Where the service port listens. It outlasts the closing of the port at shutdown.
    pub(crate) bound: Option<SocketAddr>,
}

/// What the store should hold, and where to report the outcome.
struct Desired {
    request: RegisterRequest,
    /// The state of each instance in the request.
    included: Vec<watch::Sender<InstanceState>>,
    draining: Vec<watch::Sender<InstanceState>>,
}

impl Registrar {
    /// Never returns.
    pub(crate) async fn run(mut self) {
        // The last call, while its result holds.
        let mut accepted: Option<(RegisterRequest, RegisterResponse)> = None;
        let (mut has_registered, mut backoff) = (false, BACKOFF);
        let mut due = Instant::now() + RESUME_TIME;
        let mut has_resumed = false;
        loop {
            let desired = self.desired();
            let is_due = Instant::now() >= due;
            if is_due {
                (accepted, due) = (None, Instant::now() + RENEW_INTERVAL);
                // An earlier run may have left registrations behind.
                has_registered |= self.registrations.has_instances_on(&self.node.node);
                // Samples would not show them.
                has_registered |= !has_resumed && !self.registrations.sampled().is_empty();
                has_resumed = true;
            }
            let known = accepted.take().filter(|(sent, _)| *sent == desired.request);
            let is_empty = desired.request.instances.is_empty();
            let result = match known {
                Some((_, response)) => Ok(response),
                None if is_empty && !has_registered => Ok(RegisterResponse::default()),
                None => self.register(&desired.request).await,
            };
            has_registered = !is_empty || result.is_err();
            match result {
                Ok(response) => {
                    desired.report(&response);
                    accepted = Some((desired.request, response));
                    backoff.reset();
                }
                Err(error) => {
                    if backoff.failures() == 0 {
                        tracing::warn!(%error, "failed to register service instances");
                    }
                    desired.report_failure(&error);
                    due = Instant::now() + backoff.next_delay();
                }
            }
            sleep(BATCH_DELAY).await;
            tokio::select! {
                Ok(()) = self.table.changed() => {}
                Ok(()) = self.listeners.changed() => {}
                () = sleep_until(due) => {}
            }
        }
    }

    fn desired(&mut self) -> Desired {
        let listeners = Arc::clone(&self.listeners.borrow_and_update());
        if listeners.service_port.is_some() || !listeners.errors.is_empty() {
            self.bound = listeners.service_port;
        }
        let via = self.bound.map(|bound| match bound.ip().is_unspecified() {
            true => SocketAddr::new(self.advertised, bound.port()),
            false => bound,
        });
        let mut desired = Desired {
            request: RegisterRequest {
                via: via.map(|it| it.to_string()).unwrap_or_default(),
                zone: self.node.labels.get("zone").cloned().unwrap_or_default(),
                instances: Vec::new(),
                node_labels: self.node.labels.clone().into_iter().collect(),
            },
            included: Vec::new(),
            draining: Vec::new(),
        };
        let table = self.table.borrow_and_update();
        for entry in table.values().flat_map(|entries| entries.values()) {
            match entry.phase {
                Phase::Starting => {}
                Phase::Draining => desired.draining.push(entry.state.clone()),
                Phase::Healthy | Phase::Unhealthy if via.is_none() => {
                    let reason = "the node's service port is not open; see `skein doctor`";
                    set(&entry.state, InstanceState::Unregistered(reason.to_owned()));
                }
                Phase::Healthy | Phase::Unhealthy => {
                    desired.request.instances.push(to_api(entry));
                    desired.included.push(entry.state.clone());
                }
            }
        }
        desired
    }

    async fn register(&self, request: &RegisterRequest) -> Result<RegisterResponse, String> {
        let call = |channel| {
            let request = request.clone();
            async move {
                let response = InstancesClient::new(channel).register(request).await?;
                Ok(response.into_inner())
            }
        };
        self.identity.link().call_any(ATTEMPT_TIMEOUT, call).await
    }
}

impl Desired {
    fn report(&self, response: &RegisterResponse) {
        for (index, state) in (0..).zip(&self.included) {
            let refusal = response.refusals.get(&index).cloned();
            let outcome = refusal.map_or(InstanceState::Registered, InstanceState::Unregistered);
            set(state, outcome);
        }
        for state in &self.draining {
            set(state, InstanceState::Deregistered);
        }
    }

    /// Registered instances stay so, because leases do not expire while the store is down.
    fn report_failure(&self, error: &str) {
        for state in &self.included {
            if *state.borrow() != InstanceState::Registered {
                set(state, InstanceState::StoreUnavailable(error.to_owned()));
            }
        }
    }
}

fn set(state: &watch::Sender<InstanceState>, new: InstanceState) {
    state.send_if_modified(|state| std::mem::replace(state, new) != *state);
}

fn to_api(entry: &Entry) -> api::Instance {
    let spec = &entry.spec;
    api::Instance {
        service: Some(api::ServiceName {
            namespace: spec.service.namespace.to_string(),
            name: spec.service.name.to_string(),
        }),
        address: spec.registered_address().to_string(),
        user: Some(spec.user.to_api()),
        weight: spec.weight,
        labels: spec.registered_labels().into_iter().collect(),
    }
}
