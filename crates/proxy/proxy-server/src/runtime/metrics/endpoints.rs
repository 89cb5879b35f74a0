//! The state of one cluster's endpoints on this node, with the causes of their failures.

use std::collections::{BTreeSet, HashMap};
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use mesh_health::{HealthView, Report, Verdict};
use mesh_report::cause::Cause;
use mesh_report::report::{Ejection, EndpointState, Health};
use proxy_config::compiled::{DiscoveryTarget, Endpoint};
use tokio::time::Instant;

use crate::cluster::{ClusterShared, EndpointSet, Trouble};

/// How long a failure counts against an endpoint that has not been reached since.
const RECENT: Duration = Duration::from_secs(15);

/// What this node knows about the endpoints of one cluster, at one instant.
pub(super) struct EndpointEvidence<'a> {
    shared: &'a ClusterShared,
    health: &'a HealthView,
    now: Instant,
    ejections: HashMap<SocketAddr, Ejection>,
    /// The endpoints whose recent connect has failed. Their back-off is over between requests.
    pub(super) unreached: BTreeSet<SocketAddr>,
    /// By label.
    pub(super) troubles: HashMap<Arc<str>, Trouble>,
}

impl<'a> EndpointEvidence<'a> {
    pub(super) fn new(shared: &'a ClusterShared, health: &'a HealthView) -> Self {
        let now = Instant::now();
        let start = now.checked_sub(RECENT).unwrap_or(now);
        Self {
            shared,
            health,
            now,
            ejections: ejections(shared),
            unreached: shared.connect_backoffs.unreached_since(start),
            troubles: shared.attempts.troubles(now),
        }
    }

    /// The endpoints that `keep` selects. It sees them without their address and zone, which take
    /// time to format. `probed` has this node's own verdicts.
    pub(super) fn states(
        &self,
        set: &EndpointSet,
        probed: Option<&Report>,
        keep: impl Fn(&EndpointState) -> bool,
    ) -> impl Iterator<Item = EndpointState> {
        let endpoints = set.cluster.endpoints.iter().enumerate();
        let states = endpoints.filter_map(move |(index, endpoint)| {
            let verdict = probed.and_then(|report| report.verdicts.get(&endpoint.address));
            let state = self.state(set, index, verdict.copied());
            keep(&state).then(|| EndpointState {
                address: endpoint.label(),
                zone: endpoint.zone.as_deref().map(str::to_owned),
                ..state
            })
        });
        states.chain(unresolved_names(set))
    }

    fn state(&self, set: &EndpointSet, index: usize, verdict: Option<Verdict>) -> EndpointState {
        let (key, endpoint) = (&set.cluster.key, &set.cluster.endpoints[index]);
        let (address, trouble) = (endpoint.address, self.trouble(endpoint));
        let is_unreachable = set.groups.is_unreachable(index);
        let backoff = self.shared.connect_backoffs.remaining(address, self.now);
        let mut state = EndpointState {
            health: match self.health.health(key, address) {
                mesh_health::Health::Unknown => Health::Unknown,
                mesh_health::Health::Healthy => Health::Healthy,
                mesh_health::Health::Unhealthy => Health::Unhealthy,
            },
            verdict: verdict.map(|verdict| match verdict {
                Verdict::Healthy => Health::Healthy,
                Verdict::Unhealthy => Health::Unhealthy,
            }),
            ejection: self.ejections.get(&address).cloned(),
            is_backing_off: backoff.is_some() || is_unreachable,
            is_failing: self.unreached.contains(&address)
                || trouble.is_some_and(|it| it.is_unresponsive),
            ..EndpointState::default()
        };
        if state.health == Health::Unhealthy || verdict == Some(Verdict::Unhealthy) {
            state.probe_cause = self.shared.dialer.probe_causes().get(key, address);
        }
        let is_avoided = state.ejection.is_some() || state.is_backing_off || state.is_failing;
        let cause = trouble.filter(|it| is_avoided || self.now - it.at <= RECENT);
        state.attempt_cause = match cause.map(|it| it.cause) {
            // Only background dials test an unreachable endpoint, so the last attempt may be older.
            _ if is_unreachable && endpoint.instance.is_some() => Some(Cause::NodeUnreachable),
            cause if is_unreachable && cause != Some(Cause::NoRoute) => Some(Cause::ConnectTimeout),
            cause => cause,
        };
        state
    }

    fn trouble(&self, endpoint: &Endpoint) -> Option<Trouble> {
        if self.troubles.is_empty() {
            return None;
        }
        self.troubles.get(&*endpoint.label()).copied()
    }
}

/// The DNS names of a cluster without endpoints, which are listed in their place.
fn unresolved_names(set: &EndpointSet) -> impl Iterator<Item = EndpointState> {
    let lookups = set.configured.lookups.iter();
    let names = lookups.filter(move |it| {
        set.cluster.endpoints.is_empty() && matches!(it.origin, DiscoveryTarget::Name(_))
    });
    names.map(|name| EndpointState {
        address: name.origin.to_string(),
        health: Health::Unhealthy,
        probe_cause: Some(Cause::NameNotResolved),
        ..EndpointState::default()
    })
}

pub(super) fn ejections(shared: &ClusterShared) -> HashMap<SocketAddr, Ejection> {
    let active = shared.ejections.read().active.into_iter();
    let ejections = active.map(|(address, ejection)| {
        let remaining = (ejection.until).saturating_duration_since(std::time::Instant::now());
        let ejection = Ejection {
            reason: ejection.kind.as_str().to_owned(),
            remaining_ms: remaining.as_millis() as u64,
        };
        (address, ejection)
    });
    ejections.collect()
}
