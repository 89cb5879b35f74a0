//! `skein recover`: creates a new mesh from one node's data after a permanent loss of quorum.
//!
//! It shows what the node has and what may be lost, and asks for confirmation. It refuses to run
//! while the reachable members could still form a quorum.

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
use store_raft::{Member, RecoverError, SurvivingState};
use tokio::net::TcpStream;
use tokio::time::timeout;

use crate::client::options::duration;
use crate::cmd::backup::root_password::{ResetRootPassword, check_all_stopped};
use crate::error::{CommandError, ErrorKind};
use crate::output::age;
use crate::output::{Format, Output, Report};

/// Prefix of the directory that keeps the previous contents of the data directory.
const BACKUP_PREFIX: &str = "before-recovery-";

/// Maximum number of uncertain entries to list individually.
const LISTED_MAX: usize = 20;

/// The options of `skein recover`.
#[derive(Debug, clap::Args)]
pub(crate) struct Recover {
    /// Data directory of the stopped node
    #[arg(long, value_name = "DIR")]
    data_dir: PathBuf,
    /// Do not ask for confirmation
    #[arg(long)]
    yes: bool,
    #[command(flatten)]
    root_password: ResetRootPassword,
    /// Additional client addresses to check, for members that have moved
    #[arg(long, value_name = "HOST:PORT,…", value_delimiter = ',')]
    endpoints: Vec<String>,
    /// Timeout for reaching each member
    #[arg(long, value_name = "DURATION", default_value = "3s", value_parser = duration)]
    timeout: Duration,
    /// Output format for results and errors
    #[arg(
        short,
        long,
        value_name = "text|json",
        hide_possible_values = true,
        default_value = "text"
    )]
    pub(crate) output: Format,
}

/// The result of `recover`.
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
    /// Why the log is unusable. If set, only the applied state is recovered.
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
    pub(super) answer: Reachability,
}

/// What was found at a member's address.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize)]
#[serde(rename_all = "snake_case")]
pub(super) enum Reachability {
    /// The stopped node that is being recovered.
    This,
    /// A running member of the mesh.
    Member,
    /// Something that accepts connections but could not be identified.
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
    /// Checks the other members, asks for confirmation, and recovers.
    pub(crate) fn run(self, output: &mut Output<'_>) -> Result<(), CommandError> {
        let new_password = self.root_password.read()?;
        let mut salvage = SurvivingState::open(&self.data_dir).map_err(command_error)?;
        let runtime = tokio::runtime::Builder::new_current_thread()
            .enable_all()
            .build()
            .map_err(|error| {
                CommandError::failed(format!("failed to start the runtime: {error}"))
            })?;
        // An interrupted run may have set a different password, or none.
        let resumed = salvage.resumed.as_ref().filter(|_| new_password.is_none());
        if let Some(backup) = resumed.filter(|it| it.starts_with(BACKUP_PREFIX)) {
            // The interrupted run was already confirmed.
            let recovered = self.recovered(salvage.mesh_id, salvage.node_id, backup);
            return output.show(&RecoverReport {
                recovered: Some(recovered),
                ..self.report(&salvage, Vec::new())
            });
        }
        let survey = runtime.block_on(self.survey(&salvage));
        if let Some(address) = survey.unclear {
            return Err(CommandError::new(
                ErrorKind::Refused,
                format!(
                    "failed to identify the server at {address}, which may be a running member; \
                     stop it, or remove it from --endpoints. Nothing was changed"
                ),
            ));
        }
        let mut report = self.report(&salvage, survey.voters);
        match new_password {
            Some(_) => check_all_stopped(&report, survey.leader)?,
            None => check_quorum_lost(&report, survey.leader)?,
        }
        if !self.confirm(output, &report)? {
            return Err(CommandError::new(
                ErrorKind::Refused,
                "nothing was changed; pass --yes to proceed",
            ));
        }
        let now = age::unix_seconds(SystemTime::now());
        let backup = format!("{BACKUP_PREFIX}{now}");
        let root_password_reset = new_password.is_some();
        if let Some(password) = new_password {
            salvage.set_auth(password.set_in(salvage.image().auth()));
        }
        let renewed = salvage.force_new_cluster(&backup).map_err(command_error)?;
        report.recovered = Some(Recovered {
            root_password_reset,
            ..self.recovered(renewed.mesh_id, renewed.node_id, &backup)
        });
        output.show(&report)
    }

    fn recovered(&self, mesh_id: MeshId, node_id: NodeId, backup: &str) -> Recovered {
        Recovered {
            mesh_id,
            node_id,
            kept: self.data_dir.join(backup).display().to_string(),
            root_password_reset: false,
        }
    }

    fn report(&self, salvage: &SurvivingState, voters: Vec<VoterLine>) -> RecoverReport {
        let image = salvage.image();
        let line = |entry: &store_raft::UncommittedEntry| UncertainLine {
            index: entry.index,
            term: entry.term,
            writes: entry.writes,
        };
        RecoverReport {
            data_dir: self.data_dir.display().to_string(),
            node_id: salvage.node_id,
            mesh_id: salvage.mesh_id,
            revision: image.revision(),
            config_revision: image.config_revision().0,
            keys: image.len(),
            leases: image.lease_count(),
            last_index: salvage.last.0,
            last_term: salvage.last.1,
            committed_index: salvage.committed,
            uncertain_entries: salvage.uncommitted.len(),
            uncertain_writes: salvage.uncommitted.iter().map(|entry| entry.writes).sum(),
            uncertain: salvage
                .uncommitted
                .iter()
                .take(LISTED_MAX)
                .map(line)
                .collect(),
            log_fault: salvage.log_error.clone(),
            voters,
            recovered: None,
        }
    }

    /// Probes the other members.
    async fn survey(&self, salvage: &SurvivingState) -> Survey {
        let addresses: BTreeSet<&String> = salvage
            .voters
            .iter()
            .chain(salvage.learners.iter())
            .filter(|member| member.id != salvage.node_id)
            .map(|member| &member.client_addr)
            .chain(&self.endpoints)
            .filter(|address| !address.is_empty())
            .collect();
        let probes = addresses.into_iter().map(async |address| {
            let probed = probe(address, self.timeout).await;
            (address.as_str(), probed)
        });
        // A client port may listen on loopback only, but the peer port is always reachable.
        let voters = salvage
            .voters
            .iter()
            .filter(|voter| voter.id != salvage.node_id);
        let peer_ports = voters.map(async |voter| {
            (
                voter.id,
                accepts_connections(&voter.peer_addr, self.timeout).await,
            )
        });
        let (probes_done, peer_ports_open) = join(join_all(probes), join_all(peer_ports)).await;
        let in_mesh = |identity: &NodeIdentity| identity.mesh == salvage.mesh_id.0;
        let known = probes_done
            .iter()
            .filter_map(|(_, probed)| probed.as_ref().ok());
        let leader = known
            .clone()
            .any(|identity| in_mesh(identity) && identity.leader);
        let line = |voter: &Member| {
            let is_live = known
                .clone()
                .any(|identity| in_mesh(identity) && identity.member == voter.id.0);
            let mut own_probes = probes_done
                .iter()
                .filter(|(address, _)| *address == voter.client_addr);
            let unclear = match own_probes.next() {
                // A loopback address may belong to another node on this machine.
                Some((address, probed)) if !is_loopback(address) && *probed != Err(false) => {
                    probed.is_err()
                }
                _ => peer_ports_open.contains(&(voter.id, true)),
            };
            let reachability = match (voter.id == salvage.node_id, is_live, unclear) {
                (true, _, _) => Reachability::This,
                (_, true, _) => Reachability::Member,
                (_, _, true) => Reachability::Unclear,
                _ => Reachability::None,
            };
            VoterLine {
                name: voter.name.clone(),
                id: voter.id,
                client: voter.client_addr.clone(),
                answer: reachability,
            }
        };
        let is_voter_address =
            |address: &str| salvage.voters.iter().any(|it| it.client_addr == address);
        let is_given = |address: &str| self.endpoints.iter().any(|given| given == address);
        let mut unclear = probes_done
            .iter()
            .filter(|(_, probed)| *probed == Err(true));
        Survey {
            voters: salvage.voters.iter().map(line).collect(),
            leader,
            unclear: unclear
                .find(|(address, _)| is_given(address) && !is_voter_address(address))
                .map(|(address, _)| (*address).to_owned()),
        }
    }

    /// Shows what would be lost and asks for confirmation.
    fn confirm(
        &self,
        output: &mut Output<'_>,
        report: &RecoverReport,
    ) -> Result<bool, CommandError> {
        if self.yes {
            return Ok(true);
        }
        output.show(report)?;
        if output.format() == Format::Json || !io::stdin().is_terminal() {
            return Ok(false);
        }
        output.note("Create a new mesh from this node? This cannot be undone. Type yes:");
        let mut line = String::new();
        let read = io::stdin().lock().read_line(&mut line);
        read.map_err(|error| {
            CommandError::failed(format!("failed to read the confirmation: {error}"))
        })?;
        Ok(line.trim() == "yes")
    }
}

/// The result of probing the other members.
struct Survey {
    voters: Vec<VoterLine>,
    /// Whether any member knows a leader.
    leader: bool,
    /// An address from `--endpoints`, not a voter's, with a server that could not be identified.
    unclear: Option<String>,
}

/// The identity that a node reports.
#[derive(Debug, PartialEq, Eq)]
struct NodeIdentity {
    mesh: u64,
    member: u64,
    leader: bool,
}

/// Asks the node at `address` to identify itself.
async fn probe(address: &str, timeout: Duration) -> Result<NodeIdentity, bool> {
    let options = ClientOptions {
        deadline: timeout,
        connect_timeout: timeout,
        // It is enough to know that a server which requires TLS or a user is there.
        tls: None,
        credentials: None,
    };
    // Drop the scheme, so that the probe uses plaintext.
    let address = address
        .split_once("://")
        .map_or(address, |(_, plain)| plain);
    // An unparsable address might still be a running member.
    let client = Client::new([address], options).map_err(|_| true)?;
    if let Ok(status) = client.status().await {
        let header = status.header.unwrap_or_default();
        return Ok(NodeIdentity {
            mesh: header.cluster_id,
            member: header.member_id,
            leader: status.leader != 0,
        });
    }
    // A node rejects etcd clients until it has joined a mesh, but it does report its status.
    let status = client.read(async |channel| {
        let mut client = MeshClient::new(channel);
        let status = client.status(v1::StatusRequest {}).await?;
        Ok(status.into_inner())
    });
    if status.await.is_ok_and(|status| status.mesh_id == 0) {
        return Ok(NodeIdentity {
            mesh: 0,
            member: 0,
            leader: false,
        });
    }
    Err(accepts_connections(address, timeout).await)
}

/// Whether `address` is a loopback address, which means a different node on each machine.
fn is_loopback(address: &str) -> bool {
    let address = address
        .split_once("://")
        .map_or(address, |(_, plain)| plain);
    address
        .parse()
        .is_ok_and(|it: SocketAddr| it.ip().is_loopback())
}

async fn accepts_connections(address: &str, patience: Duration) -> bool {
    let connected = timeout(patience, TcpStream::connect(address)).await;
    matches!(connected, Ok(Ok(_)))
}

/// Fails if the reachable voters could form a quorum, with or without this node, or if this node's
/// log is damaged and another voter is reachable.
fn check_quorum_lost(report: &RecoverReport, leader: bool) -> Result<(), CommandError> {
    let live: Vec<&str> = report
        .voters
        .iter()
        .filter(|voter| match voter.answer {
            // A node with a damaged log cannot start, so it does not count.
            Reachability::This => report.log_fault.is_none(),
            reachability => reachability != Reachability::None,
        })
        .map(|voter| match voter.answer {
            Reachability::This => "this node",
            _ => voter.name.as_str(),
        })
        .collect();
    let quorum = report.voters.len() / 2 + 1;
    let reason = if leader {
        "a reachable member knows a leader".to_owned()
    } else if live.len() >= quorum {
        format!(
            "{} of {} voters are available ({}), and the quorum is {quorum}",
            live.len(),
            report.voters.len(),
            live.join(", ")
        )
    } else if report.log_fault.is_some() && !live.is_empty() {
        let others = live.join(", ");
        return Err(CommandError::new(
            ErrorKind::Refused,
            format!(
                "this node's log is damaged, and another reachable voter ({others}) may have the \
                 lost entries; stop that voter and run `skein recover` on its data directory \
                 instead. Nothing was changed"
            ),
        ));
    } else {
        return Ok(());
    };
    let remedy = match report.log_fault {
        None => "start this node instead, and restart failed nodes with empty data directories",
        Some(_) => {
            "this node's log is damaged: start it, and it rejoins automatically with the data of \
             the other members"
        }
    };
    Err(CommandError::new(
        ErrorKind::Refused,
        format!("the quorum is not lost: {reason}; {remedy}. Nothing was changed"),
    ))
}

fn command_error(error: RecoverError) -> CommandError {
    let kind = match error {
        RecoverError::NoMember(_) => ErrorKind::NotFound,
        _ => ErrorKind::Failed,
    };
    CommandError::new(kind, error.to_string())
}

impl Report for RecoverReport {
    fn text(&self, out: &mut dyn Write) -> io::Result<()> {
        if let Some(done) = &self.recovered {
            writeln!(
                out,
                "{} is now node {}, the only member of the new mesh {}, at revision {}",
                self.data_dir, done.node_id, done.mesh_id, self.revision
            )?;
            writeln!(out, "The previous contents were moved to {}", done.kept)?;
            if done.root_password_reset {
                writeln!(out, "{}", crate::cmd::backup::root_password::RESET_NOTICE)?;
            }
            return out.write_all(
                b"Next: start this node as before. Then start the others with --join and empty \
                  data directories.\n\
                  A node of the old mesh cannot join until its data directory is emptied.\n",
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
            "  the log ends at entry {} of term {}; entries up to {} are known to be committed",
            self.last_index, self.last_term, self.committed_index
        )?;
        if let Some(error) = &self.log_fault {
            writeln!(
                out,
                "  the log is damaged ({error}): the applied state is recovered from the backend \
                 and snapshots, and later entries are lost"
            )?;
        }
        for entry in &self.uncertain {
            writeln!(
                out,
                "  entry {} of term {}, {} writes: possibly uncommitted; it will be applied",
                entry.index, entry.term, entry.writes
            )?;
        }
        let unlisted = self.uncertain_entries - self.uncertain.len();
        if unlisted > 0 {
            writeln!(out, "  and {unlisted} more such entries")?;
        }
        for voter in &self.voters {
            let state = match voter.answer {
                Reachability::This => "this node",
                Reachability::Member => "running",
                Reachability::Unclear => "an unidentified server is at its address",
                Reachability::None => "unreachable",
            };
            writeln!(out, "  voter {} at {}: {state}", voter.name, voter.client)?;
        }
        writeln!(
            out,
            "Writes acknowledged after entry {} will be lost. All other members are removed and \
             the mesh gets a new id, so nodes of the old mesh cannot join with their data.",
            self.last_index
        )
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn report(responses: &[Reachability]) -> RecoverReport {
        let voter = |(index, reachability): (usize, &Reachability)| VoterLine {
            name: format!("n{index}"),
            id: NodeId(index as u64),
            client: String::new(),
            answer: *reachability,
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
            voters: responses.iter().enumerate().map(voter).collect(),
            recovered: None,
        }
    }

    #[test]
    fn refuses_while_the_reachable_voters_could_form_a_quorum() {
        use Reachability::{Member, None, This, Unclear};
        let refused = |responses: &[Reachability], leader| {
            let checked = check_quorum_lost(&report(responses), leader);
            checked.err().map(|error| error.message)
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
        assert!(
            refused(&[This], false).is_some(),
            "a single voter is a quorum"
        );
        let led = refused(&[This, None, None], true).unwrap();
        assert!(led.contains("leader"), "{led}");
    }

    #[test]
    fn recovers_a_damaged_log_only_if_no_other_voter_is_reachable() {
        use Reachability::{Member, None, This, Unclear};
        let refused = |responses: &[Reachability], leader| {
            let report = RecoverReport {
                log_fault: Some("gone".to_owned()),
                ..report(responses)
            };
            let checked = check_quorum_lost(&report, leader);
            checked.err().map(|error| error.message)
        };
        assert_eq!(refused(&[This], false), Option::None);
        assert_eq!(refused(&[This, None, None], false), Option::None);
        for other in [Member, Unclear] {
            let there = refused(&[This, other, None], false).unwrap();
            assert!(there.contains("n1") && there.contains("`skein recover`"));
        }
        // The node cannot start from its own data.
        for (responses, leader) in [([This, Member, Member], false), ([This, None, None], true)] {
            let whole = refused(&responses, leader).unwrap();
            assert!(whole.contains("not lost") && whole.contains("rejoins automatically"));
        }
    }

    #[test]
    fn a_password_reset_needs_every_other_voter_stopped() {
        use Reachability::{Member, None, This, Unclear};
        let allowed = |responses: &[Reachability], leader| {
            check_all_stopped(&report(responses), leader).is_ok()
        };
        assert!(allowed(&[This], false) && allowed(&[This, None, None], false));
        assert!(!allowed(&[This, Member, None, None, None], false));
        assert!(!allowed(&[This, Unclear, None], false));
        assert!(!allowed(&[This, None, None], true));
    }

    #[test]
    fn the_report_shows_what_may_be_lost() {
        let report = report(&[Reachability::This, Reachability::None, Reachability::None]);
        let (text, json) = crate::output::rendered(&report);
        assert!(text.contains("entry 9 of term 2, 3 writes"), "{text}");
        assert!(text.contains("after entry 9 will be lost"), "{text}");
        assert_eq!(json["uncertain"][0]["writes"], 3);
        assert_eq!(json["voters"][1]["answer"], "none");
        assert!(json["recovered"].is_null());
    }
}
