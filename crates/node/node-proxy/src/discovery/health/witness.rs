//! Dials the addresses that are silent to a peer, so that it learns whether the fault is its own.
//!
//! The reachability table cannot tell: it lists only failures, and the peer needs a success.

use std::collections::{BTreeMap, BTreeSet};
use std::net::SocketAddr;
use std::time::{Duration, Instant};

use mesh_health::{Verdict, slowdown};
use tokio::net::TcpStream;
use tokio::task::JoinSet;
use tokio::time::timeout;

/// It allows one lost packet.
const TIMEOUT: Duration = Duration::from_secs(2);
/// The time from a result to the next dial, in a small cell.
const INTERVAL: Duration = Duration::from_secs(2);
/// The same after a success at a server that may ban clients which connect without logging in.
const CAUTIOUS_INTERVAL: Duration = Duration::from_secs(120);
/// Peers get no response about further addresses.
const ADDRESSES_MAX: usize = 64;

#[derive(Debug, Default)]
pub(super) struct Witness {
    dials: BTreeMap<SocketAddr, Dial>,
    in_flight: JoinSet<(SocketAddr, Verdict)>,
}

#[derive(Debug)]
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
        unreachable: &BTreeSet<SocketAddr>,
        tolerates_dials: impl Fn(SocketAddr) -> bool,
        nodes: usize,
        now: Instant,
    ) -> BTreeMap<SocketAddr, Verdict> {
        while let Some(Ok((address, result))) = self.in_flight.try_join_next() {
            let is_cautious = result == Verdict::Healthy && !tolerates_dials(address);
            let interval = if is_cautious {
                CAUTIOUS_INTERVAL
            } else {
                INTERVAL
            };
            let dial = Dial {
                result: Some(result),
                due: Some(now + interval * slowdown(nodes)),
            };
            self.dials.insert(address, dial);
        }
        self.dials.retain(|address, dial| {
            dial.due.is_none() || (asked.contains(address) && !unreachable.contains(address))
        });
        let mut results = BTreeMap::new();
        for &address in asked.iter().take(ADDRESSES_MAX) {
            if unreachable.contains(&address) {
                results.insert(address, Verdict::Unhealthy);
                continue;
            }
            let dial = self.dials.entry(address).or_insert(Dial {
                result: None,
                due: Some(now),
            });
            if dial.due.take_if(|due| *due <= now).is_some() {
                self.in_flight.spawn(connect(address));
            }
            results.extend(dial.result.map(|result| (address, result)));
        }
        results
    }
}

/// A refusal is a failure, because this node would serve no better than the peer.
async fn connect(address: SocketAddr) -> (SocketAddr, Verdict) {
    match timeout(TIMEOUT, TcpStream::connect(address)).await {
        Ok(Ok(_)) => (address, Verdict::Healthy),
        _ => (address, Verdict::Unhealthy),
    }
}
