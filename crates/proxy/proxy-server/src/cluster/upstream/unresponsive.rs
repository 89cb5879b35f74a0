//! A worker's view of the endpoints whose probe times out, and of the healthy ones beside them.

use std::collections::HashMap;
use std::rc::Rc;
use std::sync::Arc;

use proxy_balance::PickContext;
use rand::rngs::SmallRng;
use tokio::time::Instant;

use super::Upstream;

/// Marks the endpoints whose probes have timed out after the first `seen` timeouts. `upstreams` are by
/// cluster key. Returns whether any of them has requests in flight, which must then be woken.
pub(crate) fn note_probe_timeouts(
    upstreams: &HashMap<Arc<str>, Rc<Upstream>>,
    seen: &mut u64,
) -> bool {
    // All clusters share the node's timeouts.
    let Some(any) = upstreams.values().next() else {
        return false;
    };
    let mut has_waiting = false;
    for timeout in any.shared.dialer.probe_timeouts().take_new(seen) {
        let upstream = upstreams.get(&timeout.endpoint.cluster);
        let mut endpoints = upstream.into_iter().flat_map(|it| &it.endpoints);
        if let Some(endpoint) = endpoints.find(|it| it.address == timeout.endpoint.address) {
            endpoint.probe_timed_out.set(Some(timeout.at));
            has_waiting |= endpoint.active() > 0;
        }
    }
    has_waiting
}

impl Upstream {
    /// Whether the latest probe of the endpoint at this index timed out, and did so after `since`.
    #[inline(always)]
    pub(crate) fn is_unresponsive(&self, endpoint: usize, since: Instant) -> bool {
        let timed_out = self.endpoints[endpoint].probe_timed_out.get();
        timed_out.is_some_and(|at| at >= since && self.is_latest_probe(at))
    }

    /// Whether the probe after one that timed out at `at` may not have been reported yet.
    #[cold]
    fn is_latest_probe(&self, at: Instant) -> bool {
        let probe = self.cluster.probe.as_ref();
        probe.is_some_and(|probe| at.elapsed() <= probe.every.saturating_add(probe.timeout))
    }

    /// Whether the endpoint at this index is neither unhealthy nor ejected.
    pub(crate) fn is_available(&self, endpoint: usize) -> bool {
        self.groups.borrow().is_available(endpoint)
    }

    /// Whether [`Self::pick_healthy`] has an endpoint to pick.
    pub(crate) fn has_healthy(&self, group: usize, avoid: &[usize]) -> bool {
        self.has_other_than(group, &self.with_unhealthy(group, avoid))
    }

    /// Like [`Self::pick`], but never an avoided or unresponsive endpoint, nor one that only panic mode
    /// uses.
    pub(crate) fn pick_healthy(
        &self,
        rng: &mut SmallRng,
        group: usize,
        context: PickContext<'_>,
    ) -> Option<usize> {
        let avoid = &self.with_unhealthy(group, context.avoid);
        let picked = self.pick(rng, group, PickContext { avoid, ..context });
        picked.filter(|picked| !avoid.contains(picked))
    }

    /// `avoid`, and the endpoints of `group` that are not healthy.
    fn with_unhealthy(&self, group: usize, avoid: &[usize]) -> Vec<usize> {
        let groups = self.groups.borrow();
        let eligible = groups.group(group).into_iter().flat_map(|it| it.indices());
        let unhealthy = eligible.filter(|index| {
            let timed_out = self.endpoints[*index].probe_timed_out.get();
            !groups.is_available(*index)
                || groups.is_unreachable(*index)
                || timed_out.is_some_and(|at| self.is_latest_probe(at))
        });
        unhealthy.chain(avoid.iter().copied()).collect()
    }
}
