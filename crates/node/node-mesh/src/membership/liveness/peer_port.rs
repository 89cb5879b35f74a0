//! Learns each member's liveness, version and current address by calling its peer port.
//!
//! That port requires a server's certificate, so an agent cannot falsify the result.

use std::collections::BTreeMap;
use std::time::{Duration, Instant};

use futures_util::future::join_all;
use mesh_gossip::Peers;
use model::{NodeId, Version};
use parking_lot::{Mutex, MutexGuard};
use store_api::skeinpb::IntroduceRequest;
use store_api::skeinpb::forward_client::ForwardClient;
use store_raft::{Member, Store, convert};
use store_server::{Liveness, MemberState, PeerChannels};

/// The timeout of one call, including the TLS handshake on a slow link.
const CALL_TIMEOUT: Duration = Duration::from_secs(2);
/// A member is dead when calls have failed for this long.
const DEAD_AFTER: Duration = Duration::from_secs(3);
/// It also takes this many failed calls, because one may time out while this process is paused.
const FAILURES_MIN: u32 = 2;

/// What the peer ports have reported.
#[derive(Default)]
pub(super) struct PeerPortLiveness {
    members: Mutex<BTreeMap<NodeId, History>>,
}

/// The outcome of the calls to one member.
#[derive(Debug, Default)]
struct History {
    version: Option<Version>,
    /// The start of the first call that failed since the last response.
    failing_since: Option<Instant>,
    failures: u32,
    is_dead: bool,
}

/// A member's response.
struct Response {
    version: Version,
    /// The gossiped address at which it responded, if it did not at its recorded one.
    moved_to: Option<String>,
}

impl PeerPortLiveness {
    /// Calls every other member once, and gives the store the addresses of those that have moved.
    pub(super) async fn poll(&self, store: &Store, channels: &PeerChannels, peers: &Peers) {
        let status = store.status();
        let mut calls = Vec::new();
        for member in status.members() {
            if member.id == status.id {
                continue;
            }
            calls.push(async move {
                let started = Instant::now();
                let response = call(channels, member, peers).await;
                let version = response.as_ref().map(|response| response.version);
                let mut members = self.members();
                let history = members.entry(member.id).or_default();
                history.record(version, started, Instant::now());
                Some((member.id, response?.moved_to?))
            });
        }
        let moved = join_all(calls).await.into_iter().flatten().collect();
        store.set_gossiped_addresses(moved);
        self.members().retain(|id, _| status.member(*id).is_some());
    }

    fn members(&self) -> MutexGuard<'_, BTreeMap<NodeId, History>> {
        self.members.lock()
    }
}

impl Liveness for PeerPortLiveness {
    fn state(&self, id: NodeId) -> MemberState {
        self.members()
            .get(&id)
            .map_or(MemberState::Unknown, History::state)
    }

    fn version(&self, id: NodeId) -> Option<Version> {
        self.members().get(&id)?.version
    }
}

/// The recorded address takes precedence: a gossiped one may be a relay, which passes the TLS
/// handshake on to the member and then drops Raft's messages.
async fn call(channels: &PeerChannels, member: &Member, peers: &Peers) -> Option<Response> {
    if let Some(version) = introduce(channels, member.id, &member.peer_addr).await {
        let moved_to = None;
        return Some(Response { version, moved_to });
    }
    let gossiped = peers.peer(member.id)?.metadata.identity.peer()?.to_string();
    if gossiped == member.peer_addr {
        return None;
    }
    Some(Response {
        version: introduce(channels, member.id, &gossiped).await?,
        moved_to: Some(gossiped),
    })
}

/// The version of the node at `address`, if it responds and is node `id`.
async fn introduce(channels: &PeerChannels, id: NodeId, address: &str) -> Option<Version> {
    let mut client = ForwardClient::new(channels.get(address).ok()?);
    let reply = tokio::time::timeout(CALL_TIMEOUT, client.introduce(IntroduceRequest {}));
    let reply = reply.await.ok()?.ok()?.into_inner();
    reply.node.filter(|node| node.node_id == id.0)?;
    convert::version_from_pb(reply.version?).ok()
}

impl History {
    /// Records a call; `version` is `None` if it failed.
    fn record(&mut self, version: Option<Version>, started: Instant, ended: Instant) {
        if version.is_some() {
            *self = Self {
                version,
                ..Self::default()
            };
            return;
        }
        let since = *self.failing_since.get_or_insert(started);
        self.failures = self.failures.saturating_add(1);
        self.is_dead = self.failures >= FAILURES_MIN && ended - since >= DEAD_AFTER;
    }

    fn state(&self) -> MemberState {
        match self.failing_since {
            None => MemberState::Alive,
            Some(_) if self.is_dead => MemberState::Dead,
            Some(_) => MemberState::Unknown,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_member_is_dead_after_repeated_failures_and_keeps_its_version() {
        let start = Instant::now();
        let mut history = History::default();
        let mut record = |version, from, until| {
            let at = |seconds| start + Duration::from_secs(seconds);
            history.record(version, at(from), at(until));
            assert_eq!(history.version, Some(Version::FIRST));
            history.state()
        };
        assert_eq!(record(Some(Version::FIRST), 0, 0), MemberState::Alive);
        assert_eq!(record(None, 1, 60), MemberState::Unknown, "a pause");
        assert_eq!(record(Some(Version::FIRST), 60, 60), MemberState::Alive);
        assert_eq!(record(None, 61, 61), MemberState::Unknown);
        assert_eq!(record(None, 62, 62), MemberState::Unknown, "a restart");
        assert_eq!(record(None, 64, 64), MemberState::Dead);
        assert_eq!(record(Some(Version::FIRST), 65, 65), MemberState::Alive);
    }
}
