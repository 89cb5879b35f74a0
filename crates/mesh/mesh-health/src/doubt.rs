//! Decides which endpoints a node probes for itself although it is not one of their probers.
//!
//! A node doubts the probers of an endpoint if they disagree, or if their verdicts leave it no
//! endpoint in that cluster. It is they who may be cut off.

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::{Duration, Instant};

use crate::{Opinions, Tally, Verdict};

/// The most endpoints that a node doubts at a time. For the others it follows the probers.
pub const DOUBTS_MAX: usize = 256;

/// The same within one cluster.
const CLUSTER_DOUBTS_MAX: usize = 16;

/// In a larger cell, doubting nodes probe less often, so that together they probe as often as this
/// many nodes would.
const FULL_RATE_NODES_MAX: usize = 16;

/// How long a doubt outlasts its cause, so that probers which flap do not make this node flap.
const LINGER: Duration = Duration::from_secs(30);

/// Allows for gossip when the probers notice a change one after the other.
const GOSSIP_DELAY: Duration = Duration::from_secs(1);

/// By how much each of `nodes` lengthens the interval of a check that any number of them may run.
pub fn slowdown(nodes: usize) -> u32 {
    u32::try_from(nodes.div_ceil(FULL_RATE_NODES_MAX).max(1)).unwrap_or(u32::MAX)
}

/// The endpoints that a prober reports as failing, or that this node doubts.
#[derive(Debug, Default)]
pub struct Doubts {
    clusters: BTreeMap<Arc<str>, BTreeMap<SocketAddr, Watched>>,
    count: usize,
}

/// What is known of one cluster.
#[derive(Debug, Clone, Copy)]
pub struct Evidence<'a> {
    /// The verdicts on each of its probed endpoints.
    pub opinions: &'a [Opinions],
    /// The interval of its probe.
    pub every: Duration,
    /// The live nodes of the cell.
    pub nodes: usize,
    /// Must be monotonic.
    pub now: Instant,
}

/// The result of [`Doubts::review`].
#[derive(Debug, Default, PartialEq, Eq)]
pub struct Review {
    /// The endpoints that a further prober has begun to report as unhealthy.
    pub newly_failing: Vec<SocketAddr>,
    /// Whether a doubt began or ended.
    pub has_changed: bool,
}

#[derive(Debug, Default)]
struct Watched {
    tally: Tally,
    disputed_since: Option<Instant>,
    doubt: Option<Doubt>,
}

#[derive(Debug)]
struct Doubt {
    /// When it last had a cause.
    caused: Instant,
    /// When it last had a cause, or this node agreed with the probers.
    supported: Instant,
}

impl Doubts {
    /// Whether this node probes the endpoint for itself.
    pub fn contains(&self, cluster: &str, address: SocketAddr) -> bool {
        let endpoints = self.clusters.get(cluster);
        let watched = endpoints.and_then(|endpoints| endpoints.get(&address));
        watched.is_some_and(|watched| watched.doubt.is_some())
    }

    /// The clusters that need a review as time passes, even if no verdict changes.
    pub fn clusters(&self) -> impl Iterator<Item = &Arc<str>> {
        self.clusters.keys()
    }

    /// Begins and ends the doubts about one cluster. A probe of an endpoint that `is_unreachable`
    /// from this node would be pointless.
    pub fn review(
        &mut self,
        cluster: &Arc<str>,
        evidence: &Evidence<'_>,
        is_unreachable: impl Fn(SocketAddr) -> bool,
    ) -> Review {
        let Evidence { opinions, now, .. } = *evidence;
        let mut before = self.clusters.remove(cluster).unwrap_or_default();
        let doubted_before = doubted(&before);
        let is_starved = opinions.iter().all(is_condemned);
        let (mut watched, mut candidates) = (BTreeMap::new(), Vec::new());
        let mut newly_failing = Vec::new();
        for endpoint in opinions {
            let (address, tally) = (endpoint.address, endpoint.peers);
            let mut state = before.remove(&address).unwrap_or_default();
            if tally.unhealthy > state.tally.unhealthy {
                newly_failing.push(address);
            }
            // A slow probe's verdict may be older than the probers' news, so it starts over.
            let is_outdated = slowdown(evidence.nodes) > 1 && tally != state.tally;
            let is_disputed = state.observe(tally, evidence);
            let has_cause =
                (is_disputed || is_starved) && !endpoint.is_prober && !is_unreachable(address);
            if let Some(doubt) = &mut state.doubt {
                if !doubt.renew(endpoint, has_cause, evidence) || is_outdated {
                    state.doubt = None;
                }
            } else if has_cause {
                candidates.push(endpoint);
            }
            if tally.unhealthy > 0 || state.doubt.is_some() {
                watched.insert(address, state);
            }
        }
        self.count -= doubted_before.len();
        let kept = doubted(&watched).len();
        // An endpoint that some prober finds healthy is the likeliest to work.
        candidates.sort_by_key(|endpoint| endpoint.peers.healthy == 0);
        candidates.truncate(CLUSTER_DOUBTS_MAX.min(DOUBTS_MAX - self.count) - kept);
        for endpoint in candidates {
            watched.entry(endpoint.address).or_default().doubt = Some(Doubt {
                caused: now,
                supported: now,
            });
        }
        let doubted_now = doubted(&watched);
        self.count += doubted_now.len();
        if !watched.is_empty() {
            self.clusters.insert(Arc::clone(cluster), watched);
        }
        Review {
            newly_failing,
            has_changed: doubted_now != doubted_before,
        }
    }
}

impl Evidence<'_> {
    /// How far apart two nodes may notice the same change.
    fn spread(&self) -> Duration {
        self.every.saturating_add(GOSSIP_DELAY)
    }
}

impl Watched {
    /// Returns whether the probers have disagreed for longer than an ordinary change explains.
    fn observe(&mut self, tally: Tally, evidence: &Evidence<'_>) -> bool {
        let is_split = tally.healthy > 0 && tally.unhealthy > 0;
        self.tally = tally;
        self.disputed_since = is_split.then(|| self.disputed_since.unwrap_or(evidence.now));
        self.disputed_since
            .is_some_and(|since| evidence.now - since >= evidence.spread())
    }
}

impl Doubt {
    /// Returns whether the doubt goes on. Without a cause, it does not overrule the probers for long.
    fn renew(&mut self, endpoint: &Opinions, has_cause: bool, evidence: &Evidence<'_>) -> bool {
        let now = evidence.now;
        if has_cause {
            self.caused = now;
        }
        if has_cause || endpoint.own.is_none() || endpoint.own == endpoint.peers.majority() {
            self.supported = now;
        }
        // Twice the spread, so that a new dispute becomes a cause before the doubt ends.
        let patience = evidence.spread().saturating_mul(2);
        !endpoint.is_prober && now - self.caused < LINGER && now - self.supported < patience
    }
}

/// Whether the endpoint would be unhealthy here without a doubt.
fn is_condemned(endpoint: &Opinions) -> bool {
    let own = endpoint.own.filter(|_| endpoint.is_prober);
    own.or_else(|| endpoint.peers.majority()) == Some(Verdict::Unhealthy)
}

fn doubted(endpoints: &BTreeMap<SocketAddr, Watched>) -> Vec<SocketAddr> {
    let doubted = endpoints.iter().filter(|(_, state)| state.doubt.is_some());
    doubted.map(|(address, _)| *address).collect()
}

#[cfg(test)]
mod tests;
