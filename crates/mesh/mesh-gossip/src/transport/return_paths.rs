//! Reaches agents that can only dial out. Does no I/O.
//!
//! An agent announces its advertised address to its peers in other zones, which keeps its NAT or
//! firewall open for them. If the announcement comes from another address, a peer also sends there
//! what it sends to the advertised one. It sends to both, because sites reuse private addresses.

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::time::{Duration, Instant};

use model::NodeId;

use crate::metadata::Identity;
use crate::peers::{Liveness, Peers};
use crate::transport::ping::{IncarnationId, PingMessage};

/// An announcement is a forwarded ping for this generation, which no node has.
pub(crate) const ANNOUNCEMENT: u64 = u64::MAX;

/// A peer that is new or has changed gets an announcement in each of this many rounds.
const FIRST_ROUNDS: u32 = 2;
/// Then it gets one in this many: twice within the 30 s after which NATs commonly forget a flow.
const REPEAT_ROUNDS: u32 = 12;
const PATH_LIFETIME: Duration = Duration::from_secs(60);
/// Further paths are not recorded.
const PATHS_MAX: usize = 1 << 16;
/// The most agents with one advertised address that are reached.
const COPIES_MAX: usize = 16;

/// The source and the time of each agent's last announcement, by its advertised address.
#[derive(Debug, Default)]
pub(crate) struct ReturnPaths(BTreeMap<(SocketAddr, NodeId), (SocketAddr, Instant)>);

/// Schedules this node's announcements.
#[derive(Debug, Default)]
pub(crate) struct Announcer {
    /// `None` on a server.
    agent: Option<Identity>,
    peers: BTreeMap<NodeId, Announced>,
}

#[derive(Debug)]
struct Announced {
    generation: u64,
    liveness: Liveness,
    /// The rounds since either has changed.
    rounds: u32,
}

impl ReturnPaths {
    pub(crate) fn record(
        &mut self,
        node: NodeId,
        advertised: SocketAddr,
        from: SocketAddr,
        now: Instant,
    ) {
        self.0.remove(&(advertised, node));
        let source = SocketAddr::new(from.ip().to_canonical(), from.port());
        if source != advertised && self.0.len() < PATHS_MAX {
            self.0.insert((advertised, node), (from, now));
        }
    }

    pub(crate) fn expire(&mut self, now: Instant) {
        self.0.retain(|_, (_, heard)| now < *heard + PATH_LIFETIME);
    }

    /// Where to send a message for `to`.
    pub(crate) fn destinations(&self, to: SocketAddr) -> Vec<SocketAddr> {
        let paths = self.0.range((to, NodeId(0))..=(to, NodeId(u64::MAX)));
        let sources = paths.take(COPIES_MAX).map(|(_, (from, _))| *from);
        sources.chain([to]).collect()
    }
}

impl Announcer {
    pub(crate) fn set_identity(&mut self, identity: Option<Identity>) {
        self.agent = identity.filter(|it| it.peer().is_none());
    }

    /// The announcements of one round, for a node that advertises `address`.
    pub(crate) fn round(
        &mut self,
        address: SocketAddr,
        peers: &Peers,
    ) -> Vec<(SocketAddr, PingMessage)> {
        let Some(agent) = &self.agent else {
            return Vec::new();
        };
        let id = IncarnationId {
            node: agent.node_id,
            generation: ANNOUNCEMENT,
        };
        let (before, mut outgoing) = (std::mem::take(&mut self.peers), Vec::new());
        for peer in peers.iter() {
            let (identity, generation, liveness) =
                (&peer.metadata.identity, peer.generation, peer.liveness);
            if identity.zone == agent.zone || liveness == Liveness::Left {
                continue;
            }
            let known = before.get(&identity.node_id);
            let known = known.filter(|it| it.generation == generation && it.liveness == liveness);
            let rounds = known.map_or(0, |it| it.rounds.wrapping_add(1));
            self.peers.insert(
                identity.node_id,
                Announced {
                    generation,
                    liveness,
                    rounds,
                },
            );
            if rounds < FIRST_ROUNDS || rounds.is_multiple_of(REPEAT_ROUNDS) {
                let announcement = PingMessage::ForwardedPing(id, address);
                outgoing.extend(identity.gossip_addr.map(|to| (to, announcement)));
            }
        }
        outgoing
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn all_agents_at_one_private_address_are_reached_until_they_fall_silent() {
        let [private, one, other] = [1, 2, 3].map(|it| SocketAddr::from(([127, 0, 0, it], 7946)));
        let (mut paths, start) = (ReturnPaths::default(), Instant::now());
        paths.record(NodeId(1), private, one, start);
        paths.record(NodeId(2), private, other, start + PATH_LIFETIME);
        paths.record(NodeId(3), private, private, start);
        assert_eq!(paths.destinations(private), [one, other, private]);
        paths.expire(start + PATH_LIFETIME);
        assert_eq!(paths.destinations(private), [other, private]);
    }
}
