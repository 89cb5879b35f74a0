//! Picks the instance of a Service that the caller has named.

use proxy_balance::EndpointGroups;

use super::Upstream;

impl Upstream {
    /// An instance with this name, even an unhealthy one, because no other may take its place.
    /// While an instance is being replaced, two have its name.
    pub(crate) fn pick_named(&self, name: &str, avoid: &[usize]) -> Option<usize> {
        let groups = self.groups.borrow();
        let eligible = groups.group(EndpointGroups::ALL);
        let is_eligible = |index| eligible.is_some_and(|all| all.indices().any(|it| it == index));
        let has_name = |index: &usize| {
            let instance = self.cluster.endpoints[*index].instance.as_ref();
            instance.is_some_and(|instance| instance.name() == name)
        };
        let named = (0..self.endpoints.len()).filter(has_name);
        named.min_by_key(|index| (avoid.contains(index), !is_eligible(*index)))
    }
}
