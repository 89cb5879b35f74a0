//! Probes of the links to other members.
//!
//! A probe keeps the control connection open, measures its round trip, and exchanges observations
//! for [`crate::health`]. Its response never counts in an election.

use std::sync::Arc;
use std::time::Duration;

use futures_util::future::join_all;
use model::MeshId;
use store_api::skeinpb as pb;
use tokio::sync::watch;
use tokio::time::{Instant, sleep, timeout};
use tonic::Response;
use tonic::metadata::MetadataValue;

use super::{CallResult, Links};
use crate::health::evidence::PROBE_INTERVAL;
use crate::status::{Member, RaftStatus, Role};
use crate::transport::identity::PeerMetadata;

/// The shortest pause between two probes of one member.
const PAUSE_MIN: Duration = Duration::from_millis(10);
/// Makes a probe larger than a packet. On a path that drops large packets the control connection
/// then fails, instead of carrying heartbeats and votes for a leader that can send no entries.
const PADDING_BYTES: usize = 2_000;

/// The members to probe.
#[derive(PartialEq)]
struct Plan {
    mesh: Option<MeshId>,
    targets: Vec<Member>,
}

/// Probes until its task is aborted. A member that does not respond delays no other's probes.
pub(crate) async fn run(links: Arc<Links>, mut status: watch::Receiver<RaftStatus>) {
    loop {
        let plan = Plan::new(&status.borrow_and_update());
        links.keep_probed(&plan.targets.iter().map(|member| member.id).collect());
        let mut probes = Vec::new();
        for member in &plan.targets {
            probes.extend(plan.mesh.map(|mesh| keep_probing(&links, mesh, member)));
        }
        let outdated = async {
            let is_closed = status.wait_for(|it| Plan::new(it) != plan).await.is_err();
            if is_closed {
                std::future::pending::<()>().await;
            }
        };
        let has_targets = !probes.is_empty();
        tokio::select! {
            _ = join_all(probes), if has_targets => {}
            () = outdated => {}
        }
    }
}

impl Plan {
    /// Voters probe each other, and the leader and each learner probe each other. So the number of
    /// connections grows with the number of learners, not with its square.
    fn new(status: &RaftStatus) -> Self {
        let votes = |id| status.voters.iter().any(|voter| voter.id == id);
        let leader = status.leader.as_ref().map(|leader| leader.id);
        let is_target = |member: &&Member| match status.role {
            Role::Stopped => false,
            Role::Leader => true,
            Role::Learner => leader == Some(member.id),
            Role::Follower | Role::Candidate => votes(member.id),
        };
        let others = status.members().filter(|member| member.id != status.id);
        Self {
            mesh: status.mesh_id,
            targets: others.filter(is_target).cloned().collect(),
        }
    }
}

async fn keep_probing(links: &Links, mesh: MeshId, member: &Member) {
    let (id, evidence) = (member.id, &links.evidence);
    let (mut own, metadata) = (evidence.own.subscribe(), PeerMetadata::new(mesh, id));
    loop {
        own.mark_unchanged();
        let new_start = links.reversion.must_probe.notified();
        let started = Instant::now();
        let responded = probe(links, &metadata, member).await.is_ok();
        links.probed(id, responded.then(|| started.elapsed()));
        if !responded {
            evidence.update(id, |peer| peer.is_failing = true);
        }
        sleep(PAUSE_MIN).await;
        tokio::select! {
            biased;
            _ = timeout(PROBE_INTERVAL - PAUSE_MIN, own.changed()) => {}
            () = new_start => {}
        }
    }
}

async fn probe(links: &Links, metadata: &PeerMetadata, member: &Member) -> CallResult<()> {
    let (mut client, evidence) = (
        links.control(member.id, &member.peer_addr)?,
        &links.evidence,
    );
    // Every version responds to an empty verdict at once, without touching Raft or the disk.
    let mut request = metadata.request(pb::JudgeStateRequest { verdict: None });
    evidence.attach(request.metadata_mut());
    links.reversion.attach(member.id, request.metadata_mut());
    let mut padding = MetadataValue::from_bytes(&[0xff; PADDING_BYTES]);
    // Otherwise HPACK would replace it with an index.
    padding.set_sensitive(true);
    request
        .metadata_mut()
        .insert_bin("skein-padding-bin", padding);
    let call = async {
        Ok(Response::new(
            client.judge_state(request).await?.into_parts().0,
        ))
    };
    let headers = links.call(member.id, links.timings.call(), call).await?;
    let now = Instant::now();
    links.reversion.receive_response(&headers);
    evidence.receive(&headers, now);
    evidence.update(member.id, |peer| {
        (peer.reached_at, peer.is_failing) = (Some(now), false);
    });
    Ok(())
}
