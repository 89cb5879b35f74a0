//! Bootstraps or joins the store cluster by executing the steps that `plan` decides.
//!
//! This covers the time from the first start until the node is a member. `record` takes over from
//! there.

pub(crate) mod plan;

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::time::Duration;

use mesh_gossip::{BootstrapMember, GOSSIP_INTERVAL, HEARD_WITHIN_INTERVALS, Identity, Peers};
use model::{HostPort, MeshId, NodeId};
use store_disk::BootstrapCommitment;
use store_raft::{Member, Store};
use store_server::JoinError;

use crate::membership::bootstrap::plan::{
    BootstrapSet, LocalNode, PeerNode, Step, Waiting, next_step,
};
use crate::membership::record;
use crate::runtime::parts::{Parts, client_address};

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

/// Bootstraps, joins or resumes membership, then keeps the member record up to date.
pub(crate) async fn be_member(parts: &Parts) {
    let store = &parts.opened().await;
    let place = async {
        become_member(parts, store).await;
        record::maintain(parts, store).await;
    };
    tokio::join!(record::sync_addresses(parts, store), place);
}

/// Returns once this node is, or has ever been, a member.
async fn become_member(parts: &Parts, store: &Store) {
    if parts.data.mesh().is_some() {
        // This times out if an interrupted join left the node out of its own log.
        let mut status = store.status_watch();
        let known = status.wait_for(record::was_member);
        let _ = tokio::time::timeout(MEMBERS_LOAD_TIMEOUT, known).await;
    }
    // A seed node that lost its disk also lists only itself, and must wait for its mesh.
    let only_joins = !parts.options.join.is_empty() && !parts.options.is_bootstrap_expect_given;
    let has_seeds = parts.knew_peers || only_joins || joins_another_node(parts).await;
    let mut listened = Duration::ZERO;
    let mut logged = String::new();
    loop {
        if record::was_member(&store.status()) {
            return;
        }
        let peers = parts.mesh.peers().borrow().clone();
        let local = LocalNode {
            has_seeds,
            listened: listened >= LISTEN_PERIOD,
            ..local_node(parts)
        };
        let result = match next_step(&local, &peer_nodes(&peers)) {
            Step::Wait(waiting) => Err(Pending {
                reason: wait_reason(parts, &waiting),
                delay: POLL_INTERVAL,
            }),
            Step::Promise(set) => promise(parts, &set).await,
            Step::Bootstrap(set) => bootstrap(parts, store, &set, &peers).await,
            Step::Join {
                mesh,
                peer_addrs: through,
            } => join(parts, store, mesh, &through).await,
        };
        listened += POLL_INTERVAL;
        match result {
            Ok(()) => tokio::time::sleep(POLL_INTERVAL).await,
            Err(pending) => {
                // Log each reason once, not on every attempt.
                if logged != pending.reason {
                    tracing::info!(why = %pending.reason, "not a member of a mesh yet");
                    logged = pending.reason;
                }
                tokio::time::sleep(pending.delay).await;
            }
        }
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

/// Explains the wait. If nodes are missing, an unreachable seed is the more useful explanation.
fn wait_reason(parts: &Parts, waiting: &Waiting) -> String {
    let is_missing_nodes = matches!(waiting, Waiting::ForMesh | Waiting::ForNodes { .. });
    match parts.mesh.unreachable_seeds().first() {
        Some(error) if is_missing_nodes => error.to_string(),
        _ => waiting.to_string(),
    }
}

/// Whether `--join` lists any node but this one. A name that does not resolve may be another node.
async fn joins_another_node(parts: &Parts) -> bool {
    let gossip = &parts.options.addresses.gossip;
    let is_local = |seed: &SocketAddr| {
        let listens = |bound: &HostPort| {
            let covers = bound.host().is_wildcard() && seed.ip().is_loopback();
            bound.port() == seed.port() && (covers || bound.socket_addr() == Some(*seed))
        };
        *seed == parts.mesh.address() || gossip.listen.iter().any(listens)
    };
    for seed in &parts.options.join {
        let found = tokio::net::lookup_host(seed).await;
        let found: Vec<SocketAddr> = found.into_iter().flatten().collect();
        // `localhost` also has an address of the other IP version; any other address may be a peer's.
        let is_alias = |it: &SocketAddr| {
            it.ip().is_loopback() && it.is_ipv4() != parts.mesh.address().is_ipv4()
        };
        if !found.iter().any(is_local) || !found.iter().all(|it| is_local(it) || is_alias(it)) {
            return true;
        }
    }
    false
}

fn local_node(parts: &Parts) -> LocalNode {
    LocalNode {
        id: parts.node_id,
        peer_addr: parts.options.addresses.peer.advertise.clone(),
        expect: parts.options.bootstrap_expect,
        mesh: parts.data.mesh(),
        has_seeds: true,
        listened: false,
        promise: parts
            .data
            .commitment()
            .and_then(|promise| from_disk(&promise)),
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
pub(crate) fn to_gossip(promise: &BootstrapCommitment) -> Vec<BootstrapMember> {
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
            .map(|item| (item.node_id, item.peer_addr.as_str())),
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

async fn promise(parts: &Parts, set: &BootstrapSet) -> Result<(), Pending> {
    let members = set
        .0
        .iter()
        .map(|(id, address)| (*id, address.to_string()))
        .collect();
    let (data, promise) = (parts.data.clone(), BootstrapCommitment { members });
    blocking(move || data.save_commitment(promise))
        .await
        .map_err(Pending::retry)?;
    tracing::info!(
        nodes = set.0.len(),
        "promised to bootstrap a mesh with exactly these nodes"
    );
    parts.publish();
    Ok(())
}

async fn bootstrap(
    parts: &Parts,
    store: &Store,
    set: &BootstrapSet,
    peers: &Peers,
) -> Result<(), Pending> {
    let initial_members = set
        .0
        .iter()
        .map(|(id, address)| initial_member(parts, *id, address, peers));
    let Some(members) = initial_members.collect::<Option<Vec<Member>>>() else {
        return Err(Pending::retry(
            "a node of the bootstrap set is no longer visible in gossip",
        ));
    };
    let mesh = set.mesh_id();
    let initialized = store.initialize(members, mesh).await;
    initialized.map_err(Pending::retry)?;
    tracing::info!(%mesh, nodes = set.0.len(), "bootstrapped a mesh");
    wait_for_membership(store).await;
    Ok(())
}

/// Builds an initial member: the id and peer address come from the promise, the rest from gossip.
fn initial_member(parts: &Parts, id: NodeId, address: &HostPort, peers: &Peers) -> Option<Member> {
    if id == parts.node_id {
        return Some(parts.own_member());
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

async fn join(
    parts: &Parts,
    store: &Store,
    mesh: MeshId,
    through: &[HostPort],
) -> Result<(), Pending> {
    let through: Vec<String> = through.iter().map(ToString::to_string).collect();
    let joined = store_server::request_join(
        store.peer_tls(),
        &through,
        &parts.own_member(),
        store.version(),
        Some(mesh),
    )
    .await;
    let joined = joined.map_err(|error| match error {
        JoinError::Refused(reason) | JoinError::Removed(reason) => Pending {
            reason,
            delay: REFUSED_RETRY_DELAY,
        },
        JoinError::Unavailable(_) => Pending::retry(error),
    })?;
    tracing::info!(%mesh, members = joined.members.len(), "joined a mesh as a learner");
    wait_for_membership(store).await;
    Ok(())
}

/// After a bootstrap or an accepted join, the membership arrives through the log.
async fn wait_for_membership(store: &Store) {
    let mut status = store.status_watch();
    let arrived = status.wait_for(store_raft::RaftStatus::is_member);
    // On a timeout the caller's loop tries again.
    let _ = tokio::time::timeout(Duration::from_secs(5), arrived).await;
}

async fn blocking<T: Send + 'static>(work: impl FnOnce() -> T + Send + 'static) -> T {
    match tokio::task::spawn_blocking(work).await {
        Ok(done) => done,
        Err(ended) => std::panic::resume_unwind(ended.into_panic()),
    }
}
