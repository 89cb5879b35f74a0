//! `skein member list`: the Raft members of the store, and the agents. `skein peers` shows their
//! liveness.

use std::collections::BTreeMap;
use std::io;

use cli_base::client::quorum;
use cli_base::client::session::{MeshCommand, Session};
use cli_base::error::CommandError;
use cli_base::output::table::Table;
use cli_base::output::{Output, StyledReport, TextWriter};
use control_api::identity::{IdentityInfo, Role};
use model::NodeId;
use serde::Serialize;
use store_api::etcdserverpb::{Member, MemberListRequest};

use super::identities;

/// List the members of the store cluster, and the agents
#[derive(Debug, clap::Args)]
#[command(after_help = "\
Examples:
  skein member list
  skein members -o json                # the same command")]
pub struct Members {}

impl MeshCommand for Members {
    async fn run(self, session: &Session, output: &mut Output<'_>) -> Result<(), CommandError> {
        // Read the node's local membership, so that this works without a quorum.
        let request = MemberListRequest {
            linearizable: false,
        };
        let members = session.store().member_list(request).await?.members;
        let status = session.store().status().await?;
        let others = identities::non_members(session, &members).await?;
        let agents = others.into_iter().filter(|it| it.role() == Role::Agent);
        quorum::note_loss(session, output).await;
        output.show(&MembersReport {
            agents: agents.map(AgentLine::from).collect(),
            ..MembersReport::new(members, status.leader, status.raft_term)
        })
    }
}

/// The result of `member list`.
#[derive(Debug, Serialize)]
struct MembersReport {
    term: u64,
    members: Vec<MemberLine>,
    agents: Vec<AgentLine>,
}

#[derive(Debug, Serialize)]
struct AgentLine {
    name: String,
    /// `None` until the agent has started.
    id: Option<NodeId>,
    labels: BTreeMap<String, String>,
}

impl From<IdentityInfo> for AgentLine {
    fn from(agent: IdentityInfo) -> Self {
        Self {
            name: agent.name,
            id: (agent.node_id != 0).then_some(NodeId(agent.node_id)),
            labels: agent.labels,
        }
    }
}

#[derive(Debug, Serialize)]
struct MemberLine {
    name: String,
    id: NodeId,
    role: &'static str,
    peer_urls: Vec<String>,
    client_urls: Vec<String>,
}

impl MembersReport {
    fn new(members: Vec<Member>, leader: u64, term: u64) -> Self {
        let line = |member: Member| MemberLine {
            name: member.name,
            id: NodeId(member.id),
            role: match (member.id == leader, member.is_learner) {
                (true, _) => "leader",
                (false, true) => "learner",
                (false, false) => "voter",
            },
            peer_urls: member.peer_ur_ls,
            client_urls: member.client_ur_ls,
        };
        Self {
            term,
            members: members.into_iter().map(line).collect(),
            agents: Vec::new(),
        }
    }
}

impl StyledReport for MembersReport {
    fn text(&self, out: &mut TextWriter<'_>) -> io::Result<()> {
        let mut table = Table::new(&["MEMBER", "ID", "ROLE", "PEER", "CLIENT"]);
        for member in &self.members {
            table.row([
                member.name.clone(),
                member.id.to_string(),
                member.role.to_owned(),
                member.peer_urls.join(","),
                member.client_urls.join(","),
            ]);
        }
        for agent in &self.agents {
            table.row([
                agent.name.clone(),
                agent.id.map(|id| id.to_string()).unwrap_or_default(),
                "agent".to_owned(),
                String::new(),
                String::new(),
            ]);
        }
        table.write(out)
    }
}

#[cfg(test)]
mod tests {
    use cli_base::output::rendered;
    use serde_json::json;

    use super::*;

    fn report() -> MembersReport {
        let member = |id, name: &str, is_learner| Member {
            id,
            name: name.into(),
            peer_ur_ls: vec![format!("http://10.0.0.{id}:2380")],
            client_ur_ls: Vec::new(),
            is_learner,
        };
        let members = vec![
            member(1, "n1", false),
            member(2, "n2", false),
            member(3, "n3", true),
        ];
        MembersReport::new(members, 2, 5)
    }

    #[test]
    fn the_table_shows_the_leader() {
        let expected = "\
MEMBER  ID                ROLE     PEER                  CLIENT
n1      0000000000000001  voter    http://10.0.0.1:2380  -
n2      0000000000000002  leader   http://10.0.0.2:2380  -
n3      0000000000000003  learner  http://10.0.0.3:2380  -
";
        assert_eq!(rendered(&report()).0, expected);
    }

    #[test]
    fn json_has_every_field() {
        let json = rendered(&report()).1;
        assert_eq!(json["term"], 5);
        assert_eq!(
            json["members"][0],
            json!({
                "name": "n1", "id": "0000000000000001", "role": "voter",
                "peer_urls": ["http://10.0.0.1:2380"], "client_urls": [],
            })
        );
    }
}
