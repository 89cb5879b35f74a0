//! Picks the endpoint that a request names: a Service's instance, or that of a sticky cookie.
//! An instance whose new release is on trial can also ask for requests.

use std::time::Duration;

use proxy_balance::EndpointGroups;
use proxy_config::compiled::Cluster;
use tokio::time::Instant;

use super::Upstream;
use crate::HostedInstance;

/// How often a worker diverts a request to an instance on trial. Each can move a session.
const TRIAL_CALL_INTERVAL: Duration = Duration::from_secs(1);

/// The instance that asks for calls.
pub(super) fn on_trial(cluster: &Cluster) -> Option<usize> {
    cluster.service.as_ref()?;
    (cluster.endpoints.iter()).position(|it| it.labels.value(HostedInstance::TRIAL_LABEL).is_some())
}

impl Upstream {
    /// The instance on trial, if it is in `group` and its next call is due.
    #[inline]
    pub(crate) fn pick_on_trial(&self, group: usize, avoid: &[usize]) -> Option<usize> {
        let (endpoint, due) = self.on_trial.as_ref()?;
        let now = Instant::now();
        if now < due.get() || !avoid.is_empty() || !self.can_serve(group, *endpoint) {
            return None;
        }
        due.set(now + TRIAL_CALL_INTERVAL);
        Some(*endpoint)
    }

    /// Whether `endpoint` is eligible in `group`, and not in connect back-off.
    pub(crate) fn can_serve(&self, group: usize, endpoint: usize) -> bool {
        let groups = self.groups.borrow();
        groups.group(group).is_some_and(|it| it.contains(endpoint))
            && !self.endpoints[endpoint].backoff.is_active(Instant::now())
    }

    /// An instance with this name, even an unhealthy one, because no other may take its place.
    /// While an instance is being replaced, two have its name.
    pub(crate) fn pick_named(&self, name: &str, avoid: &[usize]) -> Option<usize> {
        let groups = self.groups.borrow();
        let eligible = groups.group(EndpointGroups::ALL);
        let is_eligible = |index| eligible.is_some_and(|all| all.contains(index));
        let has_name = |index: &usize| {
            let instance = self.cluster.endpoints[*index].instance.as_ref();
            instance.is_some_and(|instance| instance.name() == name)
        };
        let named = (0..self.endpoints.len()).filter(has_name);
        named.min_by_key(|index| (avoid.contains(index), !is_eligible(*index)))
    }
}
