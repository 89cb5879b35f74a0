//! `skein recover`: a new mesh from what one node has left, after the loss of a quorum.
//!
//! Owns the conversation: what is there, what may be lost, who still answers, and the yes. Never
//! goes on while the members that live could be a quorum.

use std::collections::BTreeSet;
use std::io::{self, BufRead, IsTerminal, Write};
use std::net::SocketAddr;
use std::path::PathBuf;
use std::time::{Duration, SystemTime};

use control_api::v1;
use control_api::v1::mesh_client::MeshClient;
use futures_util::future::{join, join_all};
use model::{MeshId, NodeId};
use serde::Serialize;
use store_client::{Client, ClientOptions};
use store_raft::{Left, Member, RecoverError};
use tokio::net::TcpStream;
use tokio::time::timeout;

use crate::client::options::duration;
use crate::cmd::backup::root_password::{ResetRootPassword, check_all_stopped};
use crate::error::{Failure, Kind};
use crate::output::age;
use crate::output::{Format, Output, Report};

/// Begins the name of the folder with the old content.
const KEEP: &str = "before-recovery-";

/// Entries that are listed one by one.
const LISTED_MAX: usize = 20;

/// The options of `skein recover`.
#[derive(Debug, clap::Args)]
pub(crate) struct Recover {
    /// The stopped node's data directory
    #[arg(long, value_name = "DIR")]
    data_dir: PathBuf,
    /// Go on without asking
    #[arg(long)]
    yes: bool,
    #[command(flatten)]
    root_password: ResetRootPassword,
    /// Client addresses of more members to ask, should they have moved
    #[arg(long, value_name = "HOST:PORT,…", value_delimiter = ',')]
    endpoints: Vec<String>,
    /// How long a member may take to answer
    #[arg(long, value_name = "DURATION", default_value = "3s", value_parser = duration)]
    timeout: Duration,
    /// How to write the result and errors
    #[arg(
        short,
        long,
        value_name = "text|json",
        hide_possible_values = true,
        default_value = "text"
    )]
    pub(crate) output: Format,
}

/// What `recover` answers.
#[derive(Debug, Serialize)]
pub(super) struct RecoverReport {
    data_dir: String,
    node_id: NodeId,
    mesh_id: MeshId,
    revision: i64,
    config_revision: u64,
    keys: usize,
    leases: usize,
    last_index: u64,
    last_term: u64,
    committed_index: u64,
    uncertain_entries: usize,
    uncertain_writes: usize,
    uncertain: Vec<UncertainLine>,
    /// Why the log does not count: then only what was applied is there.
    log_fault: Option<String>,
    pub(super) voters: Vec<VoterLine>,
    recovered: Option<Recovered>,
}

#[derive(Debug, Serialize)]
struct UncertainLine {
    index: u64,
    term: u64,
    writes: usize,
}

#[derive(Debug, Serialize)]
pub(super) struct VoterLine {
    pub(super) name: String,
    id: NodeId,
    client: String,
    pub(super) answer: Answer,
}

/// How a member's address answers.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize)]
#[serde(rename_all = "snake_case")]
pub(super) enum Answer {
    /// It is this node, which is stopped.
    This,
    /// As a member of the mesh.
    Member,
    /// Something is there, and nobody knows what.
    Unclear,
    /// Nothing, or a node of another mesh.
    None,
}

#[derive(Debug, Serialize)]
struct Recovered {
    mesh_id: MeshId,
    node_id: NodeId,
    kept: String,
    root_password_reset: bool,
}

impl Recover {
    /// Leads through it.
    pub(crate) fn run(self, output: &mut Output<'_>) -> Result<(), Failure> {
        let new_password = self.root_password.read()?;
        let mut left = Left::find(&self.data_dir).map_err(failure)?;
        let runtime = tokio::runtime::Builder::new_current_thread()
            .enable_all()
            .build()
            .map_err(|error| Failure::failed(format!("cannot start: {error}")))?;
        // The interrupted run may have set another password, or none.
        let resumed = left.resumed.as_ref().filter(|_| new_password.is_none());
        if let Some(keep) = resumed.filter(|it| it.starts_with(KEEP)) {
            // The yes was said then.
            let recovered = self.recovered(left.mesh_id, left.node_id, keep);
            return output.show(&RecoverReport {
                recovered: Some(recovered),
                ..self.report(&left, Vec::new())
            });
        }
        let asked = runtime.block_on(self.ask(&left));
        if let Some(address) = asked.unclear {
            return Err(Failure::new(
                Kind::Refused,
                format!(
                    "something at {address} does not say what it is, and may be a member that lives; stop it, or \
                     leave it out of --endpoints. Nothing was changed"
                ),
            ));
        }
        let mut report = self.report(&left, asked.voters);
        match new_password {
            Some(_) => check_all_stopped(&report, asked.leader)?,
            None => check_lost(&report, asked.leader)?,
        }
        if !self.agreed(output, &report)? {
            return Err(Failure::new(
                Kind::Refused,
                "nothing was changed; give --yes to go on",
            ));
        }
        let now = age::unix_seconds(SystemTime::now());
        let keep = format!("{KEEP}{now}");
        let root_password_reset = new_password.is_some();
        if let Some(password) = new_password {
            left.set_auth(password.set_in(left.image().auth()));
        }
        let renewed = left.renew(&keep).map_err(failure)?;
        report.recovered = Some(Recovered {
            root_password_reset,
            ..self.recovered(renewed.mesh_id, renewed.node_id, &keep)
        });
        output.show(&report)
    }

    fn recovered(&self, mesh_id: MeshId, node_id: NodeId, keep: &str) -> Recovered {
        Recovered {
            mesh_id,
            node_id,
            kept: self.data_dir.join(keep).display().to_string(),
            root_password_reset: false,
        }
    }

    fn report(&self, left: &Left, voters: Vec<VoterLine>) -> RecoverReport {
        let image = left.image();
        let line = |one: &store_raft::Uncertain| UncertainLine {
            index: one.index,
            term: one.term,
            writes: one.writes,
        };
        RecoverReport {
            data_dir: self.data_dir.display().to_string(),
            node_id: left.node_id,
            mesh_id: left.mesh_id,
            revision: image.revision(),
            config_revision: image.config_revision().0,
            keys: image.len(),
            leases: image.lease_count(),
            last_index: left.last.0,
            last_term: left.last.1,
            committed_index: left.committed,
            uncertain_entries: left.uncertain.len(),
            uncertain_writes: left.uncertain.iter().map(|one| one.writes).sum(),
            uncertain: left.uncertain.iter().take(LISTED_MAX).map(line).collect(),
            log_fault: left.log_fault.clone(),
            voters,
            recovered: None,
        }
    }

    /// How each voter answers, and whether somebody knows a leader.
    async fn ask(&self, left: &Left) -> Asked {
        let addresses: BTreeSet<&String> = left
            .voters
            .iter()
            .chain(left.learners.iter())
            .filter(|member| member.id != left.node_id)
            .map(|member| &member.client_addr)
            .chain(&self.endpoints)
            .filter(|address| !address.is_empty())
            .collect();
        let asked = addresses.into_iter().map(async |address| {
            let told = ask(address, self.timeout).await;
            (address.as_str(), told)
        });
        // A member's client port may be open to its own machine alone; its peer port is there for others.
        let voters = left.voters.iter().filter(|voter| voter.id != left.node_id);
        let knocked =
            voters.map(async |voter| (voter.id, is_there(&voter.peer_addr, self.timeout).await));
        let (told, knocked) = join(join_all(asked), join_all(knocked)).await;
        let of_mesh = |told: &Told| told.mesh == left.mesh_id.0;
        let known = told.iter().filter_map(|(_, told)| told.as_ref().ok());
        let leader = known.clone().any(|told| of_mesh(told) && told.leader);
        let line = |voter: &Member| {
            let lives = known
                .clone()
                .any(|told| of_mesh(told) && told.member == voter.id.0);
            let mut its = told
                .iter()
                .filter(|(address, _)| *address == voter.client_addr);
            let unclear = match its.next() {
                // At an address of this machine alone it may be somebody else's.
                Some((address, told)) if !is_local(address) && *told != Err(false) => told.is_err(),
                _ => knocked.contains(&(voter.id, true)),
            };
            let answer = match (voter.id == left.node_id, lives, unclear) {
                (true, _, _) => Answer::This,
                (_, true, _) => Answer::Member,
                (_, _, true) => Answer::Unclear,
                _ => Answer::None,
            };
            VoterLine {
                name: voter.name.clone(),
                id: voter.id,
                client: voter.client_addr.clone(),
                answer,
            }
        };
        let is_voters = |address: &str| left.voters.iter().any(|it| it.client_addr == address);
        let is_given = |address: &str| self.endpoints.iter().any(|given| given == address);
        let mut unclear = told.iter().filter(|(_, told)| *told == Err(true));
        Asked {
            voters: left.voters.iter().map(line).collect(),
            leader,
            unclear: unclear
                .find(|(address, _)| is_given(address) && !is_voters(address))
                .map(|(address, _)| (*address).to_owned()),
        }
    }

    /// Shows what is at stake, and asks.
    fn agreed(&self, output: &mut Output<'_>, report: &RecoverReport) -> Result<bool, Failure> {
        if self.yes {
            return Ok(true);
        }
        output.show(report)?;
        if output.format() == Format::Json || !io::stdin().is_terminal() {
            return Ok(false);
        }
        output.note("Make this a new mesh, for good? Type yes:");
        let mut line = String::new();
        let read = io::stdin().lock().read_line(&mut line);
        read.map_err(|error| Failure::failed(format!("cannot read the answer: {error}")))?;
        Ok(line.trim() == "yes")
    }
}

/// What there is to know of the others.
struct Asked {
    voters: Vec<VoterLine>,
    /// Somebody knows a leader.
    leader: bool,
    /// Where something answers that is at no voter's address, and does not say what it is.
    unclear: Option<String>,
}

/// What a node says of itself.
#[derive(Debug, PartialEq, Eq)]
struct Told {
    mesh: u64,
    member: u64,
    leader: bool,
}

/// Asks the node at `address`. `Err(true)`: something is there that does not say what it is.
async fn ask(address: &str, patience: Duration) -> Result<Told, bool> {
    let options = ClientOptions {
        deadline: patience,
        connect_timeout: patience,
        // What speaks TLS or asks for a user is there, and that is enough to know.
        tls: None,
        credentials: None,
    };
    // A scheme says how it is spoken to.
    let address = address
        .split_once("://")
        .map_or(address, |(_, plain)| plain);
    // Of an address that cannot be read nobody knows whether somebody is there.
    let client = Client::new([address], options).map_err(|_| true)?;
    if let Ok(status) = client.status().await {
        let header = status.header.unwrap_or_default();
        return Ok(Told {
            mesh: header.cluster_id,
            member: header.member_id,
            leader: status.leader != 0,
        });
    }
    // A node lets no client in before it is of a mesh, but says whether it is of one.
    let status = client.read(async |channel| {
        let mut client = MeshClient::new(channel);
        let status = client.status(v1::StatusRequest {}).await?;
        Ok(status.into_inner())
    });
    if status.await.is_ok_and(|status| status.mesh_id == 0) {
        return Ok(Told {
            mesh: 0,
            member: 0,
            leader: false,
        });
    }
    Err(is_there(address, patience).await)
}

/// Whether others reach somebody else there.
fn is_local(address: &str) -> bool {
    let address = address
        .split_once("://")
        .map_or(address, |(_, plain)| plain);
    address
        .parse()
        .is_ok_and(|it: SocketAddr| it.ip().is_loopback())
}

async fn is_there(address: &str, patience: Duration) -> bool {
    let there = timeout(patience, TcpStream::connect(address)).await;
    matches!(there, Ok(Ok(_)))
}

/// Refuses while the members that live could be a quorum, with this one or without it, and while one
/// lives that has more than this one.
fn check_lost(report: &RecoverReport, leader: bool) -> Result<(), Failure> {
    let living: Vec<&str> = report
        .voters
        .iter()
        .filter(|voter| match voter.answer {
            // It does not start by itself any more.
            Answer::This => report.log_fault.is_none(),
            answer => answer != Answer::None,
        })
        .map(|voter| match voter.answer {
            Answer::This => "this one",
            _ => voter.name.as_str(),
        })
        .collect();
    let quorum = report.voters.len() / 2 + 1;
    let why = if leader {
        "a member answers that knows a leader".to_owned()
    } else if living.len() >= quorum {
        format!(
            "{} of {} voters are there ({}), and {quorum} are enough",
            living.len(),
            report.voters.len(),
            living.join(", ")
        )
    } else if report.log_fault.is_some() && !living.is_empty() {
        let others = living.join(", ");
        return Err(Failure::new(
            Kind::Refused,
            format!(
                "this node's log is damaged, and what it lost may be with another voter that is there \
                 ({others}); stop that one and run `skein recover` on its data directory instead. Nothing \
                 was changed"
            ),
        ));
    } else {
        return Ok(());
    };
    let instead = match report.log_fault {
        None => "start this node instead, and let dead ones come back with empty data directories",
        Some(_) => {
            "this node's log is damaged: start it, and it returns by itself with the data of the others"
        }
    };
    Err(Failure::new(
        Kind::Refused,
        format!("the quorum is not lost: {why}; {instead}. Nothing was changed"),
    ))
}

fn failure(error: RecoverError) -> Failure {
    let kind = match error {
        RecoverError::NoMember(_) => Kind::NotFound,
        _ => Kind::Failed,
    };
    Failure::new(kind, error.to_string())
}

impl Report for RecoverReport {
    fn text(&self, out: &mut dyn Write) -> io::Result<()> {
        if let Some(done) = &self.recovered {
            writeln!(
                out,
                "{} is now node {}, the only member of the new mesh {}, at revision {}",
                self.data_dir, done.node_id, done.mesh_id, self.revision
            )?;
            writeln!(out, "What was there before is in {}", done.kept)?;
            if done.root_password_reset {
                writeln!(out, "{}", crate::cmd::backup::root_password::DONE)?;
            }
            return out.write_all(
                b"Next: start it as before. Then start the others on empty data directories, with --join.\n\
                 A node of the old mesh that comes back stays apart: empty its data directory, too.\n",
            );
        }
        writeln!(
            out,
            "{}: node {} of mesh {}",
            self.data_dir, self.node_id, self.mesh_id
        )?;
        writeln!(
            out,
            "  revision {}, config revision {}, {} keys, {} leases",
            self.revision, self.config_revision, self.keys, self.leases
        )?;
        writeln!(
            out,
            "  log to entry {} of term {}; known to be committed to entry {}",
            self.last_index, self.last_term, self.committed_index
        )?;
        if let Some(fault) = &self.log_fault {
            writeln!(
                out,
                "  the log is damaged ({fault}): rows and snapshots tell what was applied, and later entries \
                 are lost"
            )?;
        }
        for one in &self.uncertain {
            writeln!(
                out,
                "  entry {} of term {}, {} writes: perhaps never committed; it will count",
                one.index, one.term, one.writes
            )?;
        }
        let unlisted = self.uncertain_entries - self.uncertain.len();
        if unlisted > 0 {
            writeln!(out, "  and {unlisted} more such entries")?;
        }
        for voter in &self.voters {
            let answer = match voter.answer {
                Answer::This => "this node",
                Answer::Member => "lives",
                Answer::Unclear => "something answers at its address",
                Answer::None => "does not answer",
            };
            writeln!(out, "  voter {} at {}: {answer}", voter.name, voter.client)?;
        }
        writeln!(
            out,
            "What others acknowledged after entry {} is lost. The members will be dropped, and the mesh \
             gets a new id: no node of the old one can join it with its data.",
            self.last_index
        )
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn report(answers: &[Answer]) -> RecoverReport {
        let voter = |(at, answer): (usize, &Answer)| VoterLine {
            name: format!("n{at}"),
            id: NodeId(at as u64),
            client: String::new(),
            answer: *answer,
        };
        RecoverReport {
            data_dir: "d".into(),
            node_id: NodeId(0),
            mesh_id: MeshId(1),
            revision: 7,
            config_revision: 0,
            keys: 1,
            leases: 0,
            last_index: 9,
            last_term: 2,
            committed_index: 8,
            uncertain_entries: 1,
            uncertain_writes: 3,
            uncertain: vec![UncertainLine {
                index: 9,
                term: 2,
                writes: 3,
            }],
            log_fault: None,
            voters: answers.iter().enumerate().map(voter).collect(),
            recovered: None,
        }
    }

    #[test]
    fn it_is_refused_while_those_that_live_could_be_a_quorum() {
        use Answer::{Member, None, This, Unclear};
        let refused = |answers: &[Answer], leader| {
            let checked = check_lost(&report(answers), leader);
            checked.err().map(|failure| failure.message)
        };
        assert_eq!(refused(&[This, None, None], false), Option::None);
        assert_eq!(
            refused(&[This, Member, None, None, None], false),
            Option::None
        );
        let two = refused(&[This, Member, None], false).unwrap();
        assert!(two.contains("2 of 3") && two.contains("n1"), "{two}");
        assert!(refused(&[This, Unclear, None], false).is_some());
        assert!(refused(&[None, Member, Member], false).is_some());
        assert!(refused(&[This], false).is_some(), "it needs nobody else");
        let led = refused(&[This, None, None], true).unwrap();
        assert!(led.contains("leader"), "{led}");
    }

    #[test]
    fn a_damaged_log_counts_only_where_no_other_voter_lives() {
        use Answer::{Member, None, This, Unclear};
        let refused = |answers: &[Answer], leader| {
            let report = RecoverReport {
                log_fault: Some("gone".to_owned()),
                ..report(answers)
            };
            let checked = check_lost(&report, leader);
            checked.err().map(|failure| failure.message)
        };
        assert_eq!(refused(&[This], false), Option::None);
        assert_eq!(refused(&[This, None, None], false), Option::None);
        for other in [Member, Unclear] {
            let there = refused(&[This, other, None], false).unwrap();
            assert!(there.contains("n1") && there.contains("`skein recover`"));
        }
        // It cannot start with what it has.
        for (answers, leader) in [([This, Member, Member], false), ([This, None, None], true)] {
            let whole = refused(&answers, leader).unwrap();
            assert!(whole.contains("not lost") && whole.contains("returns by itself"));
        }
    }

    #[test]
    fn a_password_reset_needs_every_other_voter_stopped() {
        use Answer::{Member, None, This, Unclear};
        let allowed =
            |answers: &[Answer], leader| check_all_stopped(&report(answers), leader).is_ok();
        assert!(allowed(&[This], false) && allowed(&[This, None, None], false));
        assert!(!allowed(&[This, Member, None, None, None], false));
        assert!(!allowed(&[This, Unclear, None], false));
        assert!(!allowed(&[This, None, None], true));
    }

    #[test]
    fn the_report_names_what_is_at_stake() {
        let report = report(&[Answer::This, Answer::None, Answer::None]);
        let (text, json) = crate::output::rendered(&report);
        assert!(text.contains("entry 9 of term 2, 3 writes"), "{text}");
        assert!(text.contains("after entry 9 is lost"), "{text}");
        assert_eq!(json["uncertain"][0]["writes"], 3);
        assert_eq!(json["voters"][1]["answer"], "none");
        assert!(json["recovered"].is_null());
    }
}
