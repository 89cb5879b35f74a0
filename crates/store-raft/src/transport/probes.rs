//! Probes of the links to other members.
//!
//! A probe keeps the control connection open and measures
//! its round trip. Never affects an election: only Raft's own messages do.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use futures_util::future::join_all;
use model::MeshId;
use store_api::skeinpb as pb;
use tokio::sync::watch;
use tokio::time::Instant;

use super::Links;
use crate::status::{Member, RaftStatus, Role};
use crate::transport::identity::PeerMetadata;

/// The pause between two rounds of probes.
const PROBE_INTERVAL: Duration = Duration::from_secs(1);

/// Probes until its task is aborted.
pub(crate) async fn run(links: Arc<Links>, status: watch::Receiver<RaftStatus>) {
    loop {
        let (mesh, targets) = {
            let status = status.borrow();
            (status.mesh_id, targets(&status))
        };
        let ids: BTreeSet<_> = targets.iter().map(|member| member.id).collect();
        links.keep_probed(&ids);
        if let Some(mesh) = mesh {
            let mut probes = Vec::new();
            for member in targets {
                probes.push(probe(&links, mesh, member));
            }
            join_all(probes).await;
        }
        tokio::time::sleep(PROBE_INTERVAL).await;
    }
}

/// Voters probe each other, and the leader and each learner probe each other. So the number of
/// connections grows with the number of learners, not with its square.
fn targets(status: &RaftStatus) -> Vec<Member> {
    let votes = |id| status.voters.iter().any(|voter| voter.id == id);
    let leader = status.leader.as_ref().map(|leader| leader.id);
    let is_target = |member: &&Member| match status.role {
        Role::Stopped => false,
        Role::Leader => true,
        Role::Follower | Role::Candidate => votes(member.id),
        Role::Learner => leader == Some(member.id),
    };
    let others = status.members().filter(|member| member.id != status.id);
    others.filter(is_target).cloned().collect()
}

async fn probe(links: &Links, mesh: MeshId, member: Member) {
    let Ok(mut client) = links.control(member.id, &member.peer_addr) else {
        return links.probed(member.id, None);
    };
    // Every version responds to an empty verdict at once, without touching Raft or the disk.
    let request =
        PeerMetadata::new(mesh, member.id).request(pb::JudgeStateRequest { verdict: None });
    let started = Instant::now();
    let response = links.call(member.id, links.timings.call(), client.judge_state(request));
    let responded = response.await.is_ok();
    links.probed(member.id, responded.then(|| started.elapsed()));
}
