//! Changes of the members: disks lost or damaged, members removed, added and promoted, leadership moved.
//!
//! Owns the order of the steps. Never loses more than one disk; the caller waits until all is whole.

use std::time::Duration;

use store_api::etcdserverpb::{
    Member, MemberListRequest, MemberPromoteRequest, MemberRemoveRequest, MoveLeaderRequest,
};
use store_client::{Client, ClientError};
use tokio::time::{sleep, timeout};

use super::Remedy;
use crate::cluster::Mesh;
use crate::nemesis::schedule::Fault;

/// A node with an empty disk is a learner within so long, unless another fault keeps it from that.
const LEARNS_WITHIN: Duration = Duration::from_secs(10);
/// Often: the mesh promotes it by itself when it has caught up.
const LOOK_EVERY: Duration = Duration::from_millis(10);

/// Changes the members; says how that went.
pub(super) async fn change(
    fault: Fault,
    struck: &[usize],
    mesh: &mut Mesh,
) -> anyhow::Result<(String, Remedy)> {
    if let Fault::MoveLeader { to } = fault {
        let Some(leader) = mesh.leader().await else {
            return Ok(("nobody led".into(), Remedy::Missed));
        };
        // Whoever leads already has nothing to take over.
        let to = (to + usize::from(to == leader)) % mesh.nodes.len();
        let client = mesh.client(&[leader])?;
        let moved = move_leader(&client, &mesh.nodes[to].name).await;
        let what = format!("move leader to {}{}", mesh.nodes[to].name, told(&moved));
        return Ok((what, moved.map_or(Remedy::Missed, |()| Remedy::None)));
    }
    let resizes = fault == Fault::Resize;
    if resizes && let Some(name) = mesh.grow()? {
        return Ok((format!("add {name}"), Remedy::None));
    }
    let at = if resizes {
        mesh.nodes.len() - 1
    } else {
        struck[0]
    };
    let name = mesh.nodes[at].name.clone();
    let others: Vec<usize> = (0..mesh.nodes.len()).filter(|&one| one != at).collect();
    if matches!(fault, Fault::Replace(_) | Fault::Promote(_)) {
        mesh.kill(at)?;
        mesh.empty(at)?;
        mesh.start(at)?;
        let mut what = format!("empty disk for {name}");
        if matches!(fault, Fault::Promote(_)) {
            let promoted = timeout(LEARNS_WITHIN, promote(&mesh.client(&others)?, &name)).await;
            what += &match promoted {
                Ok(promoted) => format!(", promote it{}", told(&promoted)),
                Err(_) => ", which could not be promoted in time".to_owned(),
            };
        }
        return Ok((what, Remedy::None));
    }
    if let Fault::Damage { seed, .. } = fault {
        mesh.kill(at)?;
        let folders = mesh.damage(at, seed)?;
        mesh.start(at)?;
        return Ok(match folders.is_empty() {
            true => (format!("nothing to damage for {name}"), Remedy::Missed),
            false => (format!("damaged {folders} for {name}"), Remedy::None),
        });
    }
    let removed = remove(&mesh.client(&others)?, &name).await;
    mesh.kill(at)?;
    mesh.empty(at)?;
    let what = format!("remove {name}{}", told(&removed));
    if resizes && removed.is_ok() {
        mesh.shrink();
        return Ok((format!("{what} for good"), Remedy::None));
    }
    // It is added when it starts again.
    Ok((what, Remedy::Start(vec![at])))
}

fn told(result: &Result<(), ClientError>) -> String {
    match result {
        Ok(()) => String::new(),
        Err(fault) => format!(" ({fault})"),
    }
}

async fn find(client: &Client, name: &str) -> Result<Member, ClientError> {
    let request = MemberListRequest { linearizable: true };
    let members = client.member_list(request).await?.members;
    let found = members.into_iter().find(|one| one.name == name);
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
            let is_it = |one: &&Member| one.is_learner && one.name == name;
            match (list.members.iter().find(is_it), refused.take()) {
                (Some(&Member { id, .. }), _) => {
                    refused = Some(
                        match client.member_promote(MemberPromoteRequest { id }).await {
                            Ok(_) => return Ok(()),
                            Err(fault) => fault,
                        },
                    );
                }
                (None, Some(fault)) => return Err(fault),
                (None, None) => {}
            }
        }
        sleep(LOOK_EVERY).await;
    }
}

async fn remove(client: &Client, name: &str) -> Result<(), ClientError> {
    let id = find(client, name).await?.id;
    client
        .member_remove(MemberRemoveRequest { id })
        .await
        .map(drop)
}
