//! Picks the endpoint that a request names: a Service's instance, or that of a sticky cookie.

use proxy_balance::EndpointGroups;
use tokio::time::Instant;

use super::Upstream;

impl Upstream {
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
