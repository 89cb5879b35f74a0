//! `skein member add`, `update`, `remove` and `promote`.
//!
//! The leader decides by Raft's state whether a change is safe. This module resolves member names,
//! checks what Raft does not know, and reports the effect on the quorum.

use std::io::{self, Write};
use std::num::NonZeroU16;

use cli_base::client::recovery_key::warn_of_obsolete_keys;
use cli_base::client::session::{MeshCommand, Session};
use cli_base::error::{CommandError, ErrorKind};
use cli_base::output::{Output, Report};
use control_api::identity::{IdentityInfo, Role};
use control_api::v1;
use model::NodeId;
use serde::Serialize;
use store_api::errors;
use store_api::etcdserverpb::{
    Member, MemberAddRequest, MemberListRequest, MemberPromoteRequest, MemberRemoveRequest,
    MemberUpdateRequest,
};
use store_client::ClientError;
use tonic::Code;

use super::identities;

/// Add a running node as a learner
#[derive(Debug, clap::Args)]
#[command(after_help = "\
Example:
  skein member add n4.example.com:2380

Nodes that are started with --join are added automatically.")]
pub struct Add {
    /// Peer address of the running node (host name or IP address)
    #[arg(value_name = "HOST:PORT", value_parser = peer_url)]
    peer: String,
}

/// Change the peer address of a member
#[derive(Debug, clap::Args)]
#[command(after_help = "\
Example:
  skein member update n2 n2.example.com:2380")]
pub struct Update {
    /// Member name or id
    member: String,
    /// New peer address (host name or IP address)
    #[arg(value_name = "HOST:PORT", value_parser = peer_url)]
    peer: String,
}

/// Remove a member or an agent permanently
#[derive(Debug, clap::Args)]
#[command(after_help = "\
Examples:
  skein member remove n3
  skein member remove 3f2a90c1d4e5b677 -o json

The removal is refused unless most of the remaining voters are healthy. A leader transfers
leadership first. Move the node's traffic and stop it before you remove it. Its id is never accepted
again; with an empty data directory it joins as a new member.

With the built-in CA, a node that still runs becomes unready. After its --drain-delay, but at least
1s and at most 30s, it is locked out, so it reaches no Service, and the keys that it held are
rotated. To replace a failed node, remove it and join with a new token. Without the built-in CA, no
removal is needed: start the replacement under the old name with an empty data directory.")]
pub struct Remove {
    /// Name or id of the member or agent
    member: String,
}

/// Promote a learner to a voter
#[derive(Debug, clap::Args)]
#[command(after_help = "\
Example:
  skein member promote n4

Learners that have caught up are promoted automatically.")]
pub struct Promote {
    /// Member name or id
    member: String,
}

/// Converts `HOST:PORT`, with an optional `http://` or `https://`, to a URL. The leader validates
/// the host.
fn peer_url(text: &str) -> Result<String, &'static str> {
    let (scheme, address) = text.split_once("://").unwrap_or(("http", text));
    let address = address.trim_end_matches('/');
    let is_valid =
        |(host, port): (&str, &str)| !host.is_empty() && port.parse::<NonZeroU16>().is_ok();
    if matches!(scheme, "http" | "https") && address.rsplit_once(':').is_some_and(is_valid) {
        Ok(format!("{scheme}://{address}"))
    } else {
        Err("expected HOST:PORT, such as n2.example.com:2380 or 10.0.0.2:2380")
    }
}

impl MeshCommand for Add {
    async fn run(self, session: &Session, output: &mut Output<'_>) -> Result<(), CommandError> {
        let status = session.status().await?;
        let request = MemberAddRequest {
            peer_ur_ls: vec![self.peer],
            is_learner: true,
        };
        let response = session.store().member_add(request).await;
        let response = response.map_err(|error| map_refusal(error, &Member::default()))?;
        let added = response.member.unwrap_or_default();
        output.show(&ChangeReport::new(
            "added",
            &added,
            &response.members,
            &status,
        ))
    }
}

impl MeshCommand for Update {
    async fn run(self, session: &Session, output: &mut Output<'_>) -> Result<(), CommandError> {
        let member = find_member(&list(session).await?, &self.member)?;
        let status = session.status().await?;
        let request = MemberUpdateRequest {
            id: member.id,
            peer_ur_ls: vec![self.peer],
        };
        let response = session.store().member_update(request).await;
        let members = response
            .map_err(|error| map_refusal(error, &member))?
            .members;
        output.show(&ChangeReport::new("updated", &member, &members, &status))
    }
}

impl MeshCommand for Remove {
    async fn run(self, session: &Session, output: &mut Output<'_>) -> Result<(), CommandError> {
        let members = list(session).await?;
        let nodes = identities::nodes(session).await?;
        let others = identities::without_members(nodes.clone(), &members);
        let as_member = |node: &IdentityInfo| Member {
            id: node.node_id,
            name: node.name.clone(),
            ..Member::default()
        };
        let all: Vec<_> = (members.iter().cloned())
            .chain(others.iter().map(as_member))
            .collect();
        let member = find_member(&all, &self.member)?;
        let status = session.status().await?;
        check_remaining_voters(&member, &members, &status)?;
        // Before the removal, which may take away the server that this command uses.
        if let Some(node) = nodes.iter().find(|it| it.name == member.name) {
            identities::warn_of_usable_token(session, node, output).await;
            if node.role() == Role::Server {
                warn_of_obsolete_keys(session, output).await;
            }
        }
        if let Some(node) = others.iter().find(|node| node.name == member.name) {
            cli_trust::service::remove_node(session, &node.id).await?;
            return output.show(&ChangeReport::new("removed", &member, &members, &status));
        }
        let request = MemberRemoveRequest { id: member.id };
        let response = session.store().member_remove(request).await;
        let members = response
            .map_err(|error| map_refusal(error, &member))?
            .members;
        output.show(&ChangeReport::new("removed", &member, &members, &status))
    }
}

/// Refuses to remove a working voter if the quorum would then depend on one that Raft takes for
/// healthy, but that is about to fail. The removal of a failed voter never makes that worse.
fn check_remaining_voters(
    removed: &Member,
    members: &[Member],
    status: &v1::StatusResponse,
) -> Result<(), CommandError> {
    let voters = Vec::from_iter(members.iter().filter(|it| !it.is_learner).map(|it| it.id));
    let nodes = status.nodes.iter().filter(|it| voters.contains(&it.id));
    let (working, failed): (Vec<_>, Vec<_>) =
        nodes.partition(|it| control_api::is_working_voter(it));
    if working.iter().all(|it| it.id != removed.id) {
        return Ok(());
    }
    let (left, quorum) = (working.len() - 1, (voters.len() - 1) / 2 + 1);
    let unstable = [v1::VoterState::DiskFull, v1::VoterState::Crashing];
    match failed
        .iter()
        .find(|it| unstable.contains(&it.voter_state()))
    {
        Some(node) if left < quorum => Err(CommandError::new(
            ErrorKind::Refused,
            format!(
                "cannot remove {}: the quorum would depend on {}, but {}; first repair it (see \
                 `skein doctor`), or add members",
                removed.name, node.name, node.voter_problem
            ),
        )),
        _ => Ok(()),
    }
}

impl MeshCommand for Promote {
    async fn run(self, session: &Session, output: &mut Output<'_>) -> Result<(), CommandError> {
        let member = find_member(&list(session).await?, &self.member)?;
        let status = session.status().await?;
        let request = MemberPromoteRequest { id: member.id };
        let response = session.store().member_promote(request).await;
        let members = response
            .map_err(|error| map_refusal(error, &member))?
            .members;
        output.show(&ChangeReport::new("promoted", &member, &members, &status))
    }
}

/// Lists the members with a linearizable read, so that no change is based on stale membership.
pub(super) async fn list(session: &Session) -> Result<Vec<Member>, CommandError> {
    let request = MemberListRequest { linearizable: true };
    Ok(session.store().member_list(request).await?.members)
}

/// Finds a member by name or by its full 16-digit id.
pub(super) fn find_member(members: &[Member], name_or_id: &str) -> Result<Member, CommandError> {
    let id = (name_or_id.len() == 16).then(|| name_or_id.parse::<NodeId>().ok());
    let by_id = id
        .flatten()
        .and_then(|id| members.iter().find(|member| member.id == id.0));
    let mut by_name = members.iter().filter(|member| member.name == name_or_id);
    match (by_id, by_name.next(), by_name.next()) {
        (Some(member), _, _) | (None, Some(member), None) => Ok(member.clone()),
        (None, Some(_), Some(_)) => Err(CommandError::usage(format!(
            "several members are named `{name_or_id}`; use an id from `skein member list`"
        ))),
        (None, None, _) => {
            let mut names: Vec<_> = members.iter().map(|member| &*member.name).collect();
            names.sort_unstable();
            Err(CommandError::not_found(format!(
                "no member is named `{name_or_id}`; the members are: {}",
                names.join(", ")
            )))
        }
    }
}

/// Translates etcd's membership errors into messages with a remedy.
pub(super) fn map_refusal(error: ClientError, member: &Member) -> CommandError {
    let ClientError::Answered {
        code: Code::FailedPrecondition,
        message,
        ..
    } = error
    else {
        return CommandError::from(error);
    };
    let name = &member.name;
    let is = |known: fn() -> tonic::Status| errors::is(&message, known);
    let text = if is(errors::member_not_enough_started) {
        format!(
            "cannot remove {name}: too few of the remaining voters are healthy to form a \
             quorum; first start or repair the others (see `skein doctor`), or add members"
        )
    } else if is(errors::learner_not_ready) {
        format!(
            "cannot promote {name}: it is still catching up or is unreachable; it is promoted \
             automatically once it has caught up"
        )
    } else if is(errors::member_not_learner) {
        format!("{name} is already a voter")
    } else if is(errors::bad_leader_transferee) {
        format!(
            "cannot transfer leadership to {name}: it is not a voter, or is down or lagging; see `skein member list`"
        )
    } else if is(errors::not_leader) {
        "the leader changed during the request; try again".to_owned()
    } else {
        message
    };
    CommandError::new(ErrorKind::Refused, text)
}

#[derive(Debug, Serialize)]
pub(super) struct MemberRef {
    pub(super) name: String,
    pub(super) id: NodeId,
}

/// The result of `add`, `update`, `remove` and `promote`.
#[derive(Debug, Serialize)]
struct ChangeReport {
    change: &'static str,
    member: MemberRef,
    voters: usize,
    quorum: usize,
    may_fail: usize,
}

impl ChangeReport {
    /// `status` is from before the change, which may remove the node that reports it.
    fn new(
        change: &'static str,
        member: &Member,
        members: &[Member],
        status: &v1::StatusResponse,
    ) -> Self {
        let ids = Vec::from_iter(members.iter().filter(|it| !it.is_learner).map(|it| it.id));
        let voters = ids.len();
        let quorum = voters / 2 + 1;
        Self {
            change,
            member: MemberRef {
                name: member.name.clone(),
                id: NodeId(member.id),
            },
            voters,
            quorum,
            may_fail: control_api::failure_tolerance(status, &ids).unwrap_or(0),
        }
    }
}

impl Report for ChangeReport {
    fn text(&self, out: &mut dyn Write) -> io::Result<()> {
        let MemberRef { name, id } = &self.member;
        match self.change {
            "removed" => writeln!(
                out,
                "{name} ({id}) is no longer a member; if it still runs, move its traffic and \
                 stop it, because it gets no more config and reaches no Service"
            )?,
            "added" => writeln!(
                out,
                "{name} ({id}) was added as a learner; it becomes a voter once it has caught up"
            )?,
            "updated" => writeln!(out, "{name} ({id}) has a new peer address")?,
            _ => writeln!(out, "{name} ({id}) is now a voter")?,
        }
        let Self {
            voters,
            quorum,
            may_fail,
            ..
        } = self;
        match may_fail {
            0 => writeln!(out, "voters: {voters}, quorum: {quorum}; no voter may fail"),
            _ => writeln!(
                out,
                "voters: {voters}, quorum: {quorum}; {may_fail} may fail"
            ),
        }
    }
}

#[cfg(test)]
mod tests {
    use cli_base::output::rendered;
    use serde_json::json;

    use super::*;

    fn member(id: u64, name: &str, is_learner: bool) -> Member {
        Member {
            id,
            name: name.to_owned(),
            is_learner,
            ..Member::default()
        }
    }

    #[test]
    fn a_peer_address_is_a_host_or_ip_with_an_optional_scheme() {
        for (given, url) in [
            ("n2.example.com:2380", "http://n2.example.com:2380"),
            ("https://n2:2380/", "https://n2:2380"),
            ("[::1]:2380", "http://[::1]:2380"),
        ] {
            assert_eq!(peer_url(given).as_deref(), Ok(url));
        }
        for bad in ["", "n2", ":2380", "n2:0", "n2:peer", "ftp://n2:2380"] {
            assert!(peer_url(bad).is_err(), "{bad}");
        }
    }

    #[test]
    fn finds_a_member_by_name_or_id() {
        let hex = "00000000000000ff";
        let members = [
            member(1, "n1", false),
            member(2, "twin", false),
            member(3, "twin", true),
            member(255, "n4", false),
        ];
        assert_eq!(find_member(&members, "n1").unwrap().id, 1);
        assert_eq!(find_member(&members, hex).unwrap().id, 255);
        assert_eq!(find_member(&members, "0000000000000003").unwrap().id, 3);
        assert_eq!(
            find_member(&members, "twin").unwrap_err().kind,
            ErrorKind::Usage
        );
        let missing = find_member(&members, "n9").unwrap_err();
        assert_eq!(missing.kind, ErrorKind::NotFound);
        assert!(
            missing.message.contains("n1, n4, twin"),
            "{}",
            missing.message
        );
        // Shorter hex strings are not ids, because a name may look like one.
        assert_eq!(
            find_member(&members, "ff").unwrap_err().kind,
            ErrorKind::NotFound
        );
    }

    #[test]
    fn reports_the_effect_on_the_quorum() {
        let node = |id| v1::NodeStatus {
            id,
            role: v1::Role::Follower.into(),
            ..v1::NodeStatus::default()
        };
        let mut status = v1::StatusResponse {
            has_quorum: true,
            nodes: (1..=4).map(node).collect(),
            ..v1::StatusResponse::default()
        };
        let left = [member(1, "n1", false), member(2, "n2", false)];
        let report = ChangeReport::new("removed", &member(3, "n3", false), &left, &status);
        let (text, json) = rendered(&report);
        assert!(text.contains("n3 (0000000000000003) is no longer a member"));
        assert!(text.contains("voters: 2, quorum: 2; no voter may fail"));
        assert_eq!(
            json,
            json!({
                "change": "removed", "member": {"name": "n3", "id": "0000000000000003"},
                "voters": 2, "quorum": 2, "may_fail": 0,
            })
        );
        let all = [&left[..], &[member(3, "n3", false), member(4, "n4", true)]].concat();
        let report = ChangeReport::new("promoted", &all[2], &all, &status);
        status.nodes[1].set_state(v1::ConfigState::Down);
        assert_eq!(
            ChangeReport::new("promoted", &all[2], &all, &status).may_fail,
            0
        );
        let (text, _) = rendered(&report);
        assert!(
            text.contains("is now a voter") && text.contains("1 may fail"),
            "{text}"
        );
    }

    #[test]
    fn a_removal_must_not_make_the_quorum_depend_on_a_voter_that_is_about_to_fail() {
        use v1::VoterState::{Crashing, DiskFull, Down, Unconfirmed, Working};
        // The first voter is removed.
        for (states, is_refused) in [
            (&[Working, DiskFull, Working][..], true),
            (&[Working, Crashing, Working], true),
            (&[Working, DiskFull], true),
            (&[Working, Working, Working], false),
            (&[DiskFull, Working, Working], false),
            (&[Down, DiskFull, Working], false),
            (&[Working, DiskFull, Working, Working], false),
            (&[Working], false),
            // The leader judges this itself.
            (&[Working, Unconfirmed, Working], false),
        ] {
            let node = |(id, &state): (u64, &v1::VoterState)| v1::NodeStatus {
                id,
                voter_state: state.into(),
                ..v1::NodeStatus::default()
            };
            let status = v1::StatusResponse {
                nodes: (1..).zip(states).map(node).collect(),
                ..v1::StatusResponse::default()
            };
            let members = Vec::from_iter(status.nodes.iter().map(|it| member(it.id, "n", false)));
            let result = check_remaining_voters(&members[0], &members, &status);
            assert_eq!(result.is_err(), is_refused, "{states:?}");
        }
    }

    #[test]
    fn an_unsafe_change_is_refused_with_a_remedy() {
        let refused = |status: tonic::Status| {
            let error = ClientError::Answered {
                code: status.code(),
                message: status.message().to_owned(),
                reason: None,
            };
            map_refusal(error, &member(3, "n3", false))
        };
        let failure = refused(errors::member_not_enough_started());
        assert_eq!(failure.kind, ErrorKind::Refused);
        assert!(failure.message.contains("cannot remove n3"));
        assert_eq!(
            refused(errors::learner_not_ready()).kind,
            ErrorKind::Refused
        );
        assert_eq!(refused(errors::request_too_large()).kind, ErrorKind::Failed);
    }
}
