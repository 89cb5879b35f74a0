//! Has the addresses that are silent to a peer dialled, so that it learns whether the fault is its own.

use std::collections::{BTreeMap, BTreeSet};
use std::net::SocketAddr;
use std::time::{Duration, Instant};

use mesh_health::{Verdict, slowdown};
use proxy_server::Reachability;

/// The time from a result to the next dial, in a small cell.
const INTERVAL: Duration = Duration::from_secs(2);
/// The same after a success at a server that may ban clients which connect without logging in.
const CAUTIOUS_INTERVAL: Duration = Duration::from_secs(120);
/// Peers get no response about further addresses.
const ADDRESSES_MAX: usize = 64;

#[derive(Debug, Default)]
pub(super) struct Witness {
    dials: BTreeMap<SocketAddr, Dial>,
}

#[derive(Debug, Default)]
struct Dial {
    result: Option<Verdict>,
    /// `None` while it is in flight.
    due: Option<Instant>,
}

impl Witness {
    /// Keeps dialing `asked`, and returns the results so far. The cell has this many `nodes`.
    pub(super) fn update(
        &mut self,
        asked: &BTreeSet<SocketAddr>,
        reachability: &Reachability,
        tolerates_dials: impl Fn(SocketAddr) -> bool,
        nodes: usize,
        now: Instant,
    ) -> BTreeMap<SocketAddr, Verdict> {
        let unreachable = reachability.unreachable();
        self.dials.retain(|address, _| asked.contains(address));
        let mut results = BTreeMap::new();
        for &address in asked.iter().take(ADDRESSES_MAX) {
            let dial = self.dials.entry(address).or_default();
            if dial.due.take_if(|due| *due <= now).is_some() {
                reachability.suspect(address);
            }
            if (dial.due.is_none() || unreachable.contains(&address))
                && let Some(accepts) = reachability.accepts(address)
            {
                // A refusal is a failure, because this node would serve no better than the peer.
                let (result, interval) = match (accepts, tolerates_dials(address)) {
                    (false, _) => (Verdict::Unhealthy, INTERVAL),
                    (true, true) => (Verdict::Healthy, INTERVAL),
                    (true, false) => (Verdict::Healthy, CAUTIOUS_INTERVAL),
                };
                dial.result = Some(result);
                dial.due = Some(now + interval * slowdown(nodes));
            }
            results.extend(dial.result.map(|result| (address, result)));
        }
        results
    }
}
