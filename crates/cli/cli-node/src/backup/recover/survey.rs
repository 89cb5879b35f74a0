//! Finds out which other members are still running.

use std::collections::BTreeSet;
use std::net::SocketAddr;

use futures_util::future::{join, join_all};
use model::NodeId;
use serde::Serialize;
use store_raft::{Member, SurvivingState};

use super::probe::{NodeIdentity, ProbeError, Prober, without_scheme};

/// The result of probing the other members.
pub(super) struct Survey {
    pub(super) voters: Vec<VoterLine>,
    /// Whether any member knows a leader.
    pub(super) leader: bool,
    /// An address from `--endpoints`, not a voter's, with a server that could not be identified.
    pub(super) unclear: Option<String>,
}

/// A voter, and what was found at its address.
#[derive(Debug, Serialize)]
pub(super) struct VoterLine {
    pub(super) name: String,
    pub(super) id: NodeId,
    pub(super) client: String,
    pub(super) reachability: Reachability,
}

impl VoterLine {
    fn new(voter: &Member, reachability: Reachability) -> Self {
        Self {
            name: voter.name.clone(),
            id: voter.id,
            client: voter.client_addr.clone(),
            reachability,
        }
    }
}

/// What was found at a member's address.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize)]
#[serde(rename_all = "snake_case")]
pub(super) enum Reachability {
    /// The stopped node that is being recovered.
    This,
    /// A running member of the mesh.
    Member,
    /// Something that accepts connections but could not be identified.
    Unclear,
    /// Nothing, or a node of another mesh.
    None,
}

/// Probes the other members, at their recorded addresses and at `endpoints`.
pub(super) async fn survey(
    state: &SurvivingState,
    endpoints: &[String],
    prober: &Prober,
) -> Survey {
    let addresses: BTreeSet<&String> = state
        .voters
        .iter()
        .chain(state.learners.iter())
        .filter(|member| member.id != state.node_id)
        .map(|member| &member.client_addr)
        .chain(endpoints)
        .filter(|address| !address.is_empty())
        .collect();
    let probes = addresses.into_iter().map(async |address| {
        let probed = prober.probe(address).await;
        (address.as_str(), probed)
    });
    // A client port may listen on loopback only, but the peer port is always reachable.
    let voters = state
        .voters
        .iter()
        .filter(|voter| voter.id != state.node_id);
    let peer_ports =
        voters.map(async |voter| (voter.id, prober.connects_to(&voter.peer_addr).await));
    let (probes, peer_ports) = join(join_all(probes), join_all(peer_ports)).await;
    let in_mesh = |identity: &NodeIdentity| identity.mesh == state.mesh_id.0;
    let known = probes.iter().filter_map(|(_, probed)| probed.as_ref().ok());
    let leader = known
        .clone()
        .any(|identity| in_mesh(identity) && identity.leader);
    let line = |voter: &Member| {
        let is_live = known
            .clone()
            .any(|identity| in_mesh(identity) && identity.member == voter.id.0);
        let mut own_probes = probes
            .iter()
            .filter(|(address, _)| *address == voter.client_addr);
        let unclear = match own_probes.next() {
            // A loopback address may belong to another node on this machine.
            Some((address, probed))
                if !is_loopback(address) && *probed != Err(ProbeError::Unreachable) =>
            {
                probed.is_err()
            }
            _ => peer_ports.contains(&(voter.id, true)),
        };
        let reachability = match (voter.id == state.node_id, is_live, unclear) {
            (true, _, _) => Reachability::This,
            (_, true, _) => Reachability::Member,
            (_, _, true) => Reachability::Unclear,
            _ => Reachability::None,
        };
        VoterLine::new(voter, reachability)
    };
    let is_voter_address = |address: &str| state.voters.iter().any(|it| it.client_addr == address);
    let is_given = |address: &str| endpoints.iter().any(|given| given == address);
    let mut unclear = probes
        .iter()
        .filter(|(_, probed)| *probed == Err(ProbeError::Unidentified));
    Survey {
        voters: state.voters.iter().map(line).collect(),
        leader,
        unclear: unclear
            .find(|(address, _)| is_given(address) && !is_voter_address(address))
            .map(|(address, _)| (*address).to_owned()),
    }
}

/// Whether `address` is a loopback address, which means a different node on each machine.
fn is_loopback(address: &str) -> bool {
    without_scheme(address)
        .parse()
        .is_ok_and(|it: SocketAddr| it.ip().is_loopback())
}
