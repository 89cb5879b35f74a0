//! `skein member move-leader`, which succeeds only if its target leads.

use std::io::{self, Write};
use std::time::Duration;

use cli_base::client::session::{MeshCommand, Session};
use cli_base::error::{CommandError, ErrorKind};
use cli_base::output::{Output, Report};
use model::NodeId;
use serde::Serialize;
use store_api::etcdserverpb::MoveLeaderRequest;
use tokio::time::{Instant, sleep};

use super::change::{MemberRef, find_member, list, map_refusal};

/// Interval between polls for the new leader.
const POLL_INTERVAL: Duration = Duration::from_millis(50);

/// Transfer leadership to another voter
#[derive(Debug, clap::Args)]
#[command(after_help = "\
Example:
  skein member move-leader n2          # before maintenance on the current leader")]
pub struct MoveLeader {
    /// Name or id of the voter that becomes the leader
    to: String,
}

impl MeshCommand for MoveLeader {
    async fn run(self, session: &Session, output: &mut Output<'_>) -> Result<(), CommandError> {
        let members = list(session).await?;
        let to = find_member(&members, &self.to)?;
        let before = session.store().status().await?.leader;
        if before != to.id {
            let leader = members.iter().find(|member| member.id == before);
            let url = leader.and_then(|leader| leader.client_ur_ls.first());
            let url = url.ok_or_else(|| {
                CommandError::new(
                    ErrorKind::Unreachable,
                    "no leader is known; see `skein status`",
                )
            })?;
            let request = MoveLeaderRequest { target_id: to.id };
            let moved = session.client_for(url)?.move_leader(request).await;
            moved.map_err(|error| map_refusal(error, &to))?;
        }
        let (leader, term) = next_leader(session, before, to.id).await?;
        if leader != to.id {
            let other = members.into_iter().find(|member| member.id == leader);
            let other = other.map_or_else(|| NodeId(leader).to_string(), |member| member.name);
            return Err(CommandError::failed(format!(
                "{} did not become the leader: {other} leads in term {term}; see `skein status`",
                to.name
            )));
        }
        output.show(&LeaderReport {
            leader: MemberRef {
                name: to.name,
                id: NodeId(leader),
            },
            term,
        })
    }
}

/// Waits for a leader other than `before` (unless that is `to`) and returns it with its term.
async fn next_leader(session: &Session, before: u64, to: u64) -> Result<(u64, u64), CommandError> {
    let deadline = Instant::now() + session.timeout();
    loop {
        let status = session.store().status().await?;
        if status.leader != 0 && (status.leader != before || before == to) {
            return Ok((status.leader, status.raft_term));
        }
        if Instant::now() >= deadline {
            let text =
                "the transfer was accepted, but no new leader is known yet; see `skein status`";
            return Err(CommandError::failed(text));
        }
        sleep(POLL_INTERVAL).await;
    }
}

/// The result of `move-leader`.
#[derive(Debug, Serialize)]
struct LeaderReport {
    leader: MemberRef,
    term: u64,
}

impl Report for LeaderReport {
    fn text(&self, out: &mut dyn Write) -> io::Result<()> {
        let MemberRef { name, id } = &self.leader;
        writeln!(out, "{name} ({id}) is the leader in term {}", self.term)
    }
}
