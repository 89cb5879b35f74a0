//! Bootstraps or joins the store cluster by executing the steps that `plan` decides.
//!
//! This covers the time from the first start until the node is a member. `record` takes over from
//! there.

mod plan;

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::time::Duration;

use mesh_gossip::{BootstrapMember, GOSSIP_INTERVAL, HEARD_WITHIN_INTERVALS, Identity, Peers};
use model::{HostPort, MeshId, NodeId};
use node_base::blocking;
use node_base::state::info::client_address;
use store_disk::BootstrapCommitment;
use store_raft::{Member, RaftStatus};
use store_server::JoinError;

use crate::membership::bootstrap::plan::{
    BootstrapSet, LocalNode, PeerNode, Step, Waiting, next_step,
};
use crate::membership::secure::Enrolled;
use crate::membership::{Membership, record};

/// How often the gossip view is checked.
const POLL_INTERVAL: Duration = Duration::from_millis(50);
/// How long to listen for an existing mesh before bootstrapping. By then, every node that has this
/// one as a seed has contacted it. A response from this node's own seeds is not enough, as they may
/// be empty too. The period is counted in polls, not wall time, because a paused process hears
/// nothing.
const LISTEN_PERIOD: Duration = GOSSIP_INTERVAL.saturating_mul(HEARD_WITHIN_INTERVALS);
/// The delay after a failed step.
const RETRY_DELAY: Duration = Duration::from_millis(300);
/// The delay after a rejection, which persists until something changes.
const REFUSED_RETRY_DELAY: Duration = Duration::from_secs(3);

/// How long a store that has just opened may take to load its members from the log.
const MEMBERS_LOAD_TIMEOUT: Duration = Duration::from_secs(2);

impl Membership {
    /// Returns once this node is, or has ever been, a member.
    pub(super) async fn become_member(&self) {
        if self.info.mesh_id().is_some() {
            // This times out if an interrupted join left the node out of its own log.
            let mut status = self.store.status_watch();
            let loaded = status.wait_for(record::was_member);
            let _ = tokio::time::timeout(MEMBERS_LOAD_TIMEOUT, loaded).await;
        }
        let options = &self.info.options;
        // A seed node that lost its disk also lists only itself, and must wait for its mesh.
        let only_joins = !options.join.is_empty() && !options.is_bootstrap_expect_given;
        let has_seeds = self.info.has_known_peers || only_joins || self.joins_another_node().await;
        let mut listened = Duration::ZERO;
        let mut logged = String::new();
        let mut has_failed = false;
        loop {
            let status = self.store.status();
            // A join that failed may have delivered entries that the other members then lose.
            if status.is_committed_member(status.id) || (!has_failed && record::was_member(&status))
            {
                return;
            }
            let result = match &self.enrolled {
                Some(enrolled) => self.step_by_trust(enrolled).await,
                None => self.step_by_gossip(has_seeds, listened).await,
            };
            listened += POLL_INTERVAL;
            has_failed = result.is_err();
            match result {
                Ok(()) => tokio::time::sleep(POLL_INTERVAL).await,
                Err(pending) => {
                    // Log each reason once, not on every attempt.
                    if logged != pending.reason {
                        tracing::info!(reason = %pending.reason, "not a member of a mesh yet");
                        logged = pending.reason;
                    }
                    tokio::time::sleep(pending.delay).await;
                }
            }
        }
    }

    /// In a secure mesh only the founder bootstraps, and gossip has no say.
    async fn step_by_trust(&self, enrolled: &Enrolled) -> Result<(), Pending> {
        let mesh = self.info.mesh_id().unwrap_or_else(|| enrolled.mesh_id());
        let member = self.info.member();
        if !enrolled.is_founder {
            return self.join(mesh, &enrolled.other_peers(&member.name)).await;
        }
        let initialized = self.store.initialize(vec![member], mesh).await;
        initialized.map_err(Pending::retry)?;
        tracing::info!(%mesh, nodes = 1, "bootstrapped a mesh");
        self.wait_for_membership().await;
        Ok(())
    }

    async fn step_by_gossip(&self, has_seeds: bool, listened: Duration) -> Result<(), Pending> {
        let (options, peers) = (&self.info.options, self.gossip.peers().borrow().clone());
        let local = LocalNode {
            id: self.info.id,
            peer_addr: options.addresses.peer.advertise.clone(),
            expect: options.bootstrap_expect,
            mesh: self.info.mesh_id(),
            has_seeds,
            listened: listened >= LISTEN_PERIOD,
            promise: self.info.data_dir.commitment().as_ref().and_then(from_disk),
        };
        match next_step(&local, &peer_nodes(&peers)) {
            Step::Wait(waiting) => Err(Pending {
                reason: self.wait_reason(&waiting),
                delay: POLL_INTERVAL,
            }),
            Step::Promise(set) => self.promise(&set).await,
            Step::Bootstrap(set) => self.bootstrap(&set, &peers).await,
            Step::Join { mesh, peer_addrs } => {
                let peer_addrs: Vec<_> = peer_addrs.iter().map(ToString::to_string).collect();
                self.join(mesh, &peer_addrs).await
            }
        }
    }

    /// Explains the wait. If nodes are missing, an unreachable seed is the more useful explanation.
    fn wait_reason(&self, waiting: &Waiting) -> String {
        let is_missing_nodes = matches!(waiting, Waiting::ForMesh | Waiting::ForNodes { .. });
        match self.gossip.unreachable_seeds().first() {
            Some(error) if is_missing_nodes => error.to_string(),
            _ => waiting.to_string(),
        }
    }

    /// Whether `--join` lists any node but this one. A name that does not resolve may be another
    /// node.
    async fn joins_another_node(&self) -> bool {
        let (options, advertised) = (&self.info.options, self.gossip.address());
        let is_local = |seed: &SocketAddr| {
            let listens = |bound: &HostPort| {
                let covers = bound.host().is_wildcard() && seed.ip().is_loopback();
                bound.port() == seed.port() && (covers || bound.socket_addr() == Some(*seed))
            };
            *seed == advertised || options.addresses.gossip.listen.iter().any(listens)
        };
        // `localhost` also has an address of the other IP version. Any other may be a peer's.
        let is_alias =
            |it: &SocketAddr| it.ip().is_loopback() && it.is_ipv4() != advertised.is_ipv4();
        for seed in &options.join {
            let found = tokio::net::lookup_host(seed).await;
            let found: Vec<SocketAddr> = found.into_iter().flatten().collect();
            if !found.iter().any(is_local) || !found.iter().all(|it| is_local(it) || is_alias(it)) {
                return true;
            }
        }
        false
    }

    async fn promise(&self, set: &BootstrapSet) -> Result<(), Pending> {
        let members = set.0.iter().map(|(id, address)| (*id, address.to_string()));
        let commitment = BootstrapCommitment {
            members: members.collect(),
        };
        let data_dir = self.info.data_dir.clone();
        let saved = blocking::run(move || data_dir.save_commitment(commitment)).await;
        saved.map_err(Pending::retry)?;
        tracing::info!(
            nodes = set.0.len(),
            "promised to bootstrap a mesh with exactly these nodes"
        );
        self.status.send_modify(|status| status.promises += 1);
        Ok(())
    }

    async fn bootstrap(&self, set: &BootstrapSet, peers: &Peers) -> Result<(), Pending> {
        let members = (set.0.iter()).map(|(id, address)| self.initial_member(*id, address, peers));
        let Some(members) = members.collect::<Option<Vec<Member>>>() else {
            return Err(Pending::retry(
                "a node of the bootstrap set is no longer visible in gossip",
            ));
        };
        let mesh = set.mesh_id();
        let initialized = self.store.initialize(members, mesh).await;
        initialized.map_err(Pending::retry)?;
        tracing::info!(%mesh, nodes = set.0.len(), "bootstrapped a mesh");
        self.wait_for_membership().await;
        Ok(())
    }

    /// The id and peer address come from the promise, and the rest from gossip.
    fn initial_member(&self, id: NodeId, address: &HostPort, peers: &Peers) -> Option<Member> {
        if id == self.info.id {
            return Some(self.info.member());
        }
        let identity = &peers.peer(id)?.metadata.identity;
        Some(Member {
            id,
            name: identity.name.to_string(),
            peer_addr: address.to_string(),
            client_addr: identity
                .client()
                .map(|address| client_address(&address, identity.client_tls))
                .unwrap_or_default(),
        })
    }

    async fn join(&self, mesh: MeshId, peer_addrs: &[String]) -> Result<(), Pending> {
        let joined = store_server::request_join(
            self.store.peer_tls(),
            peer_addrs,
            &self.info.member(),
            self.store.version(),
            Some(mesh),
        )
        .await;
        let joined = joined.map_err(|error| match error {
            JoinError::Refused(reason)
            | JoinError::Removed(reason)
            | JoinError::Revoked(reason) => Pending {
                reason,
                delay: REFUSED_RETRY_DELAY,
            },
            JoinError::Unavailable(_) => Pending::retry(error),
        })?;
        tracing::info!(%mesh, members = joined.members.len(), "joined a mesh as a learner");
        self.wait_for_membership().await;
        Ok(())
    }

    /// After a bootstrap or an accepted join, the membership arrives through the log.
    async fn wait_for_membership(&self) {
        let mut status = self.store.status_watch();
        let arrived = status.wait_for(RaftStatus::is_member);
        // On a timeout the caller's loop tries again.
        let _ = tokio::time::timeout(Duration::from_secs(5), arrived).await;
    }
}

/// Why this node is not a member yet, and when to retry.
struct Pending {
    reason: String,
    delay: Duration,
}

impl Pending {
    fn retry(error: impl std::fmt::Display) -> Self {
        Self {
            reason: error.to_string(),
            delay: RETRY_DELAY,
        }
    }
}

fn peer_nodes(peers: &Peers) -> Vec<PeerNode> {
    peers
        .iter()
        .filter(|peer| peer.liveness == mesh_gossip::Liveness::Alive)
        .filter_map(|peer| peer_node(&peer.metadata.identity))
        .collect()
}

fn peer_node(identity: &Identity) -> Option<PeerNode> {
    Some(PeerNode {
        id: identity.node_id,
        name: identity.name.clone(),
        peer_addr: identity.peer()?,
        mesh: identity.mesh_id,
        expect: identity
            .bootstrap_expect
            .and_then(|n| usize::try_from(n).ok())
            .unwrap_or(1),
        promise: identity.promise.as_deref().and_then(from_gossip),
    })
}

/// Converts a promise to its gossip form.
pub fn to_gossip(promise: &BootstrapCommitment) -> Vec<BootstrapMember> {
    let members = promise.members.iter();
    members
        .map(|(node_id, peer_addr)| BootstrapMember {
            node_id: *node_id,
            peer_addr: peer_addr.clone(),
        })
        .collect()
}

fn from_gossip(promised: &[BootstrapMember]) -> Option<BootstrapSet> {
    parse_set(
        promised
            .iter()
            .map(|member| (member.node_id, member.peer_addr.as_str())),
    )
}

fn from_disk(promise: &BootstrapCommitment) -> Option<BootstrapSet> {
    parse_set(
        promise
            .members
            .iter()
            .map(|(id, address)| (*id, address.as_str())),
    )
}

fn parse_set<'a>(members: impl Iterator<Item = (NodeId, &'a str)>) -> Option<BootstrapSet> {
    let parsed = members.map(|(id, address)| Some((id, address.parse::<HostPort>().ok()?)));
    parsed.collect::<Option<BTreeMap<_, _>>>().map(BootstrapSet)
}
