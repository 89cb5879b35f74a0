//! Membership faults: wiping or corrupting a disk, removing, adding and promoting members, and
//! transferring leadership.
//!
//! Each affects at most one disk; the caller first waits until the cluster is healthy.

use std::time::Duration;

use store_api::etcdserverpb::{
    Member, MemberListRequest, MemberPromoteRequest, MemberRemoveRequest, MoveLeaderRequest,
};
use store_client::{Client, ClientError};
use tokio::time::{sleep, timeout};

use super::Recovery;
use crate::cluster::Cluster;
use crate::cluster::setup::Setup;
use crate::nemesis::schedule::Fault;

/// How long a wiped node may take to rejoin as a learner, unless another fault prevents it.
const LEARNER_TIMEOUT: Duration = Duration::from_secs(10);
/// Short, to race the automatic promotion that follows once the learner has caught up.
const POLL_INTERVAL: Duration = Duration::from_millis(10);

/// Injects a membership fault, and returns its description and how to heal it.
pub(super) async fn change(
    fault: Fault,
    targets: &[usize],
    cluster: &mut Cluster,
) -> anyhow::Result<(String, Recovery)> {
    if let Fault::MoveLeader { to } = fault {
        return transfer_leadership(to, cluster).await;
    }
    let resizes = fault == Fault::Resize;
    if cluster.setup == Setup::Join {
        // The previous token works too, unless the root has been rotated many times since.
        let _ = cluster.replace_token().await;
    }
    if resizes && let Some(name) = cluster.grow()? {
        return Ok((format!("add {name}"), Recovery::None));
    }
    let index = if resizes {
        cluster.nodes.len() - 1
    } else {
        targets[0]
    };
    let name = cluster.nodes[index].name.clone();
    let others: Vec<usize> = (0..cluster.nodes.len())
        .filter(|&other| other != index)
        .collect();
    if matches!(fault, Fault::Replace(_) | Fault::Promote(_)) {
        cluster.kill(index)?;
        cluster.release_name(index).await;
        cluster.wipe(index)?;
        cluster.start(index)?;
        let mut description = format!("wipe {name}");
        if matches!(fault, Fault::Promote(_)) {
            let promoted =
                timeout(LEARNER_TIMEOUT, promote(&cluster.client(&others)?, &name)).await;
            description += &match promoted {
                Ok(promoted) => format!(", promote it{}", error_suffix(&promoted)),
                Err(_) => ", which could not be promoted in time".to_owned(),
            };
        }
        return Ok((description, Recovery::None));
    }
    if let Fault::Damage { seed, .. } = fault {
        cluster.kill(index)?;
        let dirs = cluster.corrupt(index, seed)?;
        cluster.start(index)?;
        return Ok(match dirs.is_empty() {
            true => (format!("nothing to corrupt on {name}"), Recovery::Skipped),
            false => (format!("corrupt {dirs} on {name}"), Recovery::None),
        });
    }
    let removed = remove(&cluster.client(&others)?, &name).await;
    cluster.kill(index)?;
    cluster.wipe(index)?;
    let description = format!("remove {name}{}", error_suffix(&removed));
    if resizes && removed.is_ok() {
        cluster.shrink();
        return Ok((format!("{description} permanently"), Recovery::None));
    }
    // It rejoins when it restarts.
    Ok((description, Recovery::Start(vec![index])))
}

async fn transfer_leadership(to: usize, cluster: &Cluster) -> anyhow::Result<(String, Recovery)> {
    let Some(leader) = cluster.leader().await else {
        return Ok(("there was no leader".into(), Recovery::Skipped));
    };
    // Transfer to a node other than the current leader.
    let to = (to + usize::from(to == leader)) % cluster.nodes.len();
    let client = cluster.client(&[leader])?;
    let moved = move_leader(&client, &cluster.nodes[to].name).await;
    let description = format!(
        "move leader to {}{}",
        cluster.nodes[to].name,
        error_suffix(&moved)
    );
    Ok((
        description,
        moved.map_or(Recovery::Skipped, |()| Recovery::None),
    ))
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
        message: format!("no member is named {name}"),
    })
}

async fn move_leader(client: &Client, to: &str) -> Result<(), ClientError> {
    let target_id = find(client, to).await?.id;
    let request = MoveLeaderRequest { target_id };
    client.move_leader(request).await.map(drop)
}

/// Promotes the learner with this name as soon as it appears, retrying while it is still a learner.
async fn promote(client: &Client, name: &str) -> Result<(), ClientError> {
    let mut refused = None;
    loop {
        if let Ok(list) = client.member_list(MemberListRequest::default()).await {
            let is_wanted = |member: &&Member| member.is_learner && member.name == name;
            match (list.members.iter().find(is_wanted), refused.take()) {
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
