//! Changes of the members: disks lost or damaged, members removed, added and promoted, leadership moved.
//!
//! Owns the order of the steps. Never loses more than one disk; the caller waits until all is whole.

use std::time::Duration;

use store_api::etcdserverpb::{
    Member, MemberListRequest, MemberPromoteRequest, MemberRemoveRequest, MoveLeaderRequest,
};
use store_client::{Client, ClientError};
use tokio::time::{sleep, timeout};

use super::Recovery;
use crate::cluster::Cluster;
use crate::nemesis::schedule::Fault;

/// A node with an empty disk is a learner within so long, unless another fault keeps it from that.
const LEARNER_TIMEOUT: Duration = Duration::from_secs(10);
/// Often: the mesh promotes it by itself when it has caught up.
const POLL_INTERVAL: Duration = Duration::from_millis(10);

/// Changes the members; says how that went.
pub(super) async fn change(
    fault: Fault,
    targets: &[usize],
    mesh: &mut Cluster,
) -> anyhow::Result<(String, Recovery)> {
    if let Fault::MoveLeader { to } = fault {
        let Some(leader) = mesh.leader().await else {
            return Ok(("nobody led".into(), Recovery::Skipped));
        };
        // Whoever leads already has nothing to take over.
        let to = (to + usize::from(to == leader)) % mesh.nodes.len();
        let client = mesh.client(&[leader])?;
        let moved = move_leader(&client, &mesh.nodes[to].name).await;
        let what = format!(
            "move leader to {}{}",
            mesh.nodes[to].name,
            error_suffix(&moved)
        );
        return Ok((what, moved.map_or(Recovery::Skipped, |()| Recovery::None)));
    }
    let resizes = fault == Fault::Resize;
    if resizes && let Some(name) = mesh.grow()? {
        return Ok((format!("add {name}"), Recovery::None));
    }
    let at = if resizes {
        mesh.nodes.len() - 1
    } else {
        targets[0]
    };
    let name = mesh.nodes[at].name.clone();
    let others: Vec<usize> = (0..mesh.nodes.len()).filter(|&other| other != at).collect();
    if matches!(fault, Fault::Replace(_) | Fault::Promote(_)) {
        mesh.kill(at)?;
        mesh.wipe(at)?;
        mesh.start(at)?;
        let mut what = format!("empty disk for {name}");
        if matches!(fault, Fault::Promote(_)) {
            let promoted = timeout(LEARNER_TIMEOUT, promote(&mesh.client(&others)?, &name)).await;
            what += &match promoted {
                Ok(promoted) => format!(", promote it{}", error_suffix(&promoted)),
                Err(_) => ", which could not be promoted in time".to_owned(),
            };
        }
        return Ok((what, Recovery::None));
    }
    if let Fault::Damage { seed, .. } = fault {
        mesh.kill(at)?;
        let dirs = mesh.corrupt(at, seed)?;
        mesh.start(at)?;
        return Ok(match dirs.is_empty() {
            true => (format!("nothing to damage for {name}"), Recovery::Skipped),
            false => (format!("damaged {dirs} for {name}"), Recovery::None),
        });
    }
    let removed = remove(&mesh.client(&others)?, &name).await;
    mesh.kill(at)?;
    mesh.wipe(at)?;
    let what = format!("remove {name}{}", error_suffix(&removed));
    if resizes && removed.is_ok() {
        mesh.shrink();
        return Ok((format!("{what} for good"), Recovery::None));
    }
    // It is added when it starts again.
    Ok((what, Recovery::Start(vec![at])))
}

fn error_suffix(result: &Result<(), ClientError>) -> String {
    match result {
        Ok(()) => String::new(),
        Err(error) => format!(" ({error})"),
    }
}

async fn find(client: &Client, name: &str) -> Result<Member, ClientError> {
    let request = MemberListRequest { linearizable: true };
    let members = client.member_list(request).await?.members;
    let found = members.into_iter().find(|member| member.name == name);
    found.ok_or_else(|| ClientError::NotFound {
        message: format!("no member is called {name}"),
    })
}

async fn move_leader(client: &Client, to: &str) -> Result<(), ClientError> {
    let target_id = find(client, to).await?.id;
    let request = MoveLeaderRequest { target_id };
    client.move_leader(request).await.map(drop)
}

/// Asks for the vote of a learner of this name as soon as there is one, and again while it is refused and a learner.
async fn promote(client: &Client, name: &str) -> Result<(), ClientError> {
    let mut refused = None;
    loop {
        if let Ok(list) = client.member_list(MemberListRequest::default()).await {
            let is_it = |member: &&Member| member.is_learner && member.name == name;
            match (list.members.iter().find(is_it), refused.take()) {
                (Some(&Member { id, .. }), _) => {
                    refused = Some(
                        match client.member_promote(MemberPromoteRequest { id }).await {
                            Ok(_) => return Ok(()),
                            Err(error) => error,
                        },
                    );
                }
                (None, Some(error)) => return Err(error),
                (None, None) => {}
            }
        }
        sleep(POLL_INTERVAL).await;
    }
}

async fn remove(client: &Client, name: &str) -> Result<(), ClientError> {
    let id = find(client, name).await?.id;
    client
        .member_remove(MemberRemoveRequest { id })
        .await
        .map(drop)
}
