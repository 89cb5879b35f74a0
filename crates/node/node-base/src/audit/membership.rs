//! Records the changes of the store cluster. The leader makes most of them without a client's call.

use std::collections::BTreeMap;

use model::NodeId;
use serde_json::json;
use store_raft::{Member, RaftStatus, Role};
use tokio::sync::watch;

use super::entry::text;
use super::log::AuditLog;

/// Records what changes while this server leads. Never returns.
pub async fn record_membership(log: AuditLog, mut status: watch::Receiver<RaftStatus>) {
    let mut before = status.borrow_and_update().clone();
    while log.is_enabled() && status.changed().await.is_ok() {
        let after = status.borrow_and_update().clone();
        let has_changed = before.voters != after.voters || before.learners != after.learners;
        // A leader that removes itself steps down with the same change.
        if has_changed && [before.role, after.role].contains(&Role::Leader) {
            record_difference(&log, &before, &after);
        }
        before = after;
    }
    std::future::pending().await
}

fn record_difference(log: &AuditLog, before: &RaftStatus, after: &RaftStatus) {
    let record = |action, (member, role): (&Member, &str)| {
        let target = json!({
            "member": member.id.to_string(),
            "name": text(&member.name),
            "role": role,
            "peer_address": text(&member.peer_addr),
        });
        log.record(action, target);
    };
    let mut previous = members(before);
    for (id, member) in members(after) {
        match previous.remove(&id) {
            None => record("AddMember", member),
            Some(old) if old != member => record("UpdateMember", member),
            Some(_) => {}
        }
    }
    for member in previous.into_values() {
        record("RemoveMember", member);
    }
}

fn members(status: &RaftStatus) -> BTreeMap<NodeId, (&Member, &'static str)> {
    let voters = status.voters.iter().map(|it| (it.id, (it, "voter")));
    let learners = status.learners.iter().map(|it| (it.id, (it, "learner")));
    learners.chain(voters).collect()
}
