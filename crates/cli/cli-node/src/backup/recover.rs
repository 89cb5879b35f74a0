//! `skein recover`: creates a new mesh from one node's data after a permanent loss of quorum.
//!
//! It shows what the node has and what may be lost, and asks for confirmation. It refuses to run
//! while the reachable members could still form a quorum.

mod probe;
mod report;
mod survey;

use std::io::{self, BufRead, IsTerminal};
use std::path::PathBuf;
use std::time::{Duration, SystemTime};

use cli_base::client::options::duration;
use cli_base::error::{CommandError, ErrorKind};
use cli_base::output::{Format, Output, age};
use mesh_identity::{Credentials, CredentialsDir};
use node_trust::identity::restore::{has_builtin_ca, remove_other_servers};
use store_mvcc::Image;
use store_raft::{RecoverError, SurvivingState};

use self::probe::{ProbeTls, Prober};
use self::report::{RecoverReport, Recovered};
use self::survey::{Reachability, survey};
use crate::backup::root_password::{NewRootPassword, ResetRootPassword};
use crate::node::act_as_owner;

/// Prefix of the directory that keeps the previous contents of the data directory.
const BACKUP_PREFIX: &str = "before-recovery-";

/// Create a new mesh from one node's data after a loss of quorum
#[derive(Debug, clap::Args)]
#[command(after_help = "\
Examples:
  skein recover --data-dir /var/lib/skein          # shows what may be lost, then asks
  skein recover --data-dir /var/lib/skein --yes
  skein recover --data-dir /var/lib/skein --reset-root-password new.password

Use this when a majority of the voters is permanently lost. Run it on the stopped node with the most
recent data. It is refused (exit code 3) while the reachable members could form a quorum. The
previous contents are kept in a subdirectory of the data directory. The other nodes then join with
empty data directories.

To reset a lost root password, stop every node and use --reset-root-password on the one with the
most recent log: the highest term, then the highest entry. Both are shown before anything changes.")]
pub struct Recover {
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
    #[command(flatten)]
    tls: ProbeTls,
    /// Timeout for reaching each member
    #[arg(long, value_name = "DURATION", default_value = "3s", value_parser = duration)]
    timeout: Duration,
    /// Output format for results and errors
    #[arg(
        short,
        long,
        value_name = "text|json|yaml",
        hide_possible_values = true,
        default_value = "text"
    )]
    pub output: Format,
}

impl Recover {
    /// Checks the other members, asks for confirmation, and recovers.
    pub fn run(self, output: &mut Output<'_>) -> Result<(), CommandError> {
        let new_password = self.root_password.read()?;
        let tls = self.tls.dialer()?;
        act_as_owner(&self.data_dir)?;
        let mut state = SurvivingState::open(&self.data_dir).map_err(command_error)?;
        let runtime = tokio::runtime::Builder::new_current_thread()
            .enable_all()
            .build()
            .map_err(|error| {
                CommandError::failed(format!("failed to start the runtime: {error}"))
            })?;
        // An interrupted run may have set a different password, or none.
        let resumed = state.resumed.as_ref().filter(|_| new_password.is_none());
        if let Some(backup) = resumed.filter(|it| it.starts_with(BACKUP_PREFIX)) {
            // The interrupted run was already confirmed.
            let recovered = Recovered::new(
                state.mesh_id,
                state.node_id,
                state.image().revision(),
                &self.data_dir.join(backup),
            );
            return output.show(&RecoverReport {
                recovered: Some(recovered),
                ..RecoverReport::new(&self.data_dir, &state, Vec::new())
            });
        }
        let prober = Prober {
            credentials: CredentialsDir::of_node(&self.data_dir).load()?,
            tls,
            timeout: self.timeout,
        };
        let survey = runtime.block_on(survey(&state, &self.endpoints, &prober));
        if let Some(address) = survey.unclear {
            return Err(CommandError::new(
                ErrorKind::Refused,
                format!(
                    "failed to identify the server at {address}, which may be a running member; \
                     stop it, or remove it from --endpoints. Nothing was changed"
                ),
            ));
        }
        let mut report = RecoverReport::new(&self.data_dir, &state, survey.voters);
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
        state.set_image(new_state(state.image(), new_password, prober.credentials));
        let revision = state.image().revision();
        let renewed = state.force_new_cluster(&backup).map_err(command_error)?;
        let mut recovered = Recovered::new(
            renewed.mesh_id,
            renewed.node_id,
            revision,
            &self.data_dir.join(backup),
        );
        recovered.root_password_reset = root_password_reset;
        report.recovered = Some(recovered);
        output.show(&report)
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
        if output.format() != Format::Text || !io::stdin().is_terminal() {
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

/// The state that the new mesh starts with.
fn new_state(image: &Image, password: Option<NewRootPassword>, own: Option<Credentials>) -> Image {
    let mut image = store_raft::skip_lost_revisions(image.clone(), SystemTime::now());
    if let Some(password) = password {
        let auth = password.set_in(image.auth());
        image = image.with_auth(auth);
    }
    match own {
        Some(own) if has_builtin_ca(&image) => remove_other_servers(image, own.profile.id),
        _ => image,
    }
}

/// Fails if the reachable voters could form a quorum, with or without this node, or if this node's
/// log is damaged and another voter is reachable.
fn check_quorum_lost(report: &RecoverReport, leader: bool) -> Result<(), CommandError> {
    let live: Vec<&str> = report
        .voters
        .iter()
        .filter(|voter| match voter.reachability {
            // A node with a damaged log cannot start, so it does not count.
            Reachability::This => report.log_error.is_none(),
            reachability => reachability != Reachability::None,
        })
        .map(|voter| match voter.reachability {
            Reachability::This => "this node",
            _ => voter.name.as_str(),
        })
        .collect();
    let quorum = report.voters.len() / 2 + 1;
    let unclear = report
        .voters
        .iter()
        .filter(|it| it.reachability == Reachability::Unclear);
    let unclear = Vec::from_iter(unclear.map(|it| format!("{} at {}", it.name, it.client)));
    if !leader && live.len() >= quorum && live.len() - unclear.len() < quorum {
        return Err(CommandError::new(
            ErrorKind::Refused,
            format!(
                "the quorum is not lost if these unidentified servers are still voters: {}; a \
                 `skein join` that waits on an empty disk looks the same, so stop those processes \
                 and try again. Nothing was changed",
                unclear.join(", ")
            ),
        ));
    }
    let reason = if leader {
        "a reachable member knows a leader".to_owned()
    } else if live.len() >= quorum {
        format!(
            "{} of {} voters are available ({}), and the quorum is {quorum}",
            live.len(),
            report.voters.len(),
            live.join(", ")
        )
    } else if report.log_error.is_some() && !live.is_empty() {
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
    let remedy = match report.log_error {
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

/// Fails while another voter is running: it could keep the old mesh alive and accept writes that
/// the new one lacks.
fn check_all_stopped(report: &RecoverReport, has_leader: bool) -> Result<(), CommandError> {
    let running: Vec<&str> = report
        .voters
        .iter()
        .filter(|voter| {
            matches!(
                voter.reachability,
                Reachability::Member | Reachability::Unclear
            )
        })
        .map(|voter| voter.name.as_str())
        .collect();
    let reason = match (running.is_empty(), has_leader) {
        (true, false) => return Ok(()),
        (true, true) => "a member still knows a leader".to_owned(),
        (false, _) => format!("other voters are still running ({})", running.join(", ")),
    };
    Err(CommandError::new(
        ErrorKind::Refused,
        format!("{reason}; stop every node before --reset-root-password. Nothing was changed"),
    ))
}

fn command_error(error: RecoverError) -> CommandError {
    let kind = match error {
        RecoverError::NoMember(_) => ErrorKind::NotFound,
        _ => ErrorKind::Failed,
    };
    CommandError::new(kind, error.to_string())
}

#[cfg(test)]
mod tests {
    use model::{MeshId, NodeId};

    use super::report::UncertainLine;
    use super::survey::VoterLine;
    use super::*;

    fn report(voters: &[Reachability]) -> RecoverReport {
        let voter = |(index, reachability): (usize, &Reachability)| VoterLine {
            name: format!("n{index}"),
            id: NodeId(index as u64),
            client: String::new(),
            reachability: *reachability,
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
            log_error: None,
            dropped_entries: 0,
            dropped_writes: 0,
            voters: voters.iter().enumerate().map(voter).collect(),
            recovered: None,
        }
    }

    #[test]
    fn refuses_while_the_reachable_voters_could_form_a_quorum() {
        use Reachability::{Member, None, This, Unclear};
        let refused = |voters: &[Reachability], leader| {
            let checked = check_quorum_lost(&report(voters), leader);
            checked.err().map(|error| error.message)
        };
        assert_eq!(refused(&[This, None, None], false), Option::None);
        assert_eq!(
            refused(&[This, Member, None, None, None], false),
            Option::None
        );
        let two = refused(&[This, Member, None], false).unwrap();
        assert!(two.contains("2 of 3") && two.contains("n1"), "{two}");
        let unclear = refused(&[This, Unclear, None], false).unwrap();
        assert!(
            unclear.contains("n1 at ") && unclear.contains("stop those"),
            "{unclear}"
        );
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
        let refused = |voters: &[Reachability], leader| {
            let report = RecoverReport {
                log_error: Some("gone".to_owned()),
                ..report(voters)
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
        for (voters, leader) in [([This, Member, Member], false), ([This, None, None], true)] {
            let whole = refused(&voters, leader).unwrap();
            assert!(whole.contains("not lost") && whole.contains("rejoins automatically"));
        }
    }

    #[test]
    fn a_password_reset_needs_every_other_voter_stopped() {
        use Reachability::{Member, None, This, Unclear};
        let allowed =
            |voters: &[Reachability], leader| check_all_stopped(&report(voters), leader).is_ok();
        assert!(allowed(&[This], false) && allowed(&[This, None, None], false));
        assert!(!allowed(&[This, Member, None, None, None], false));
        assert!(!allowed(&[This, Unclear, None], false));
        assert!(!allowed(&[This, None, None], true));
    }

    #[test]
    fn the_report_shows_what_may_be_lost() {
        let report = report(&[Reachability::This, Reachability::None, Reachability::None]);
        let (text, json) = cli_base::output::rendered(&report);
        assert!(text.contains("entry 9 of term 2, 3 writes"), "{text}");
        assert!(text.contains("after entry 9 will be lost"), "{text}");
        assert_eq!(json["uncertain"][0]["writes"], 3);
        assert_eq!(json["voters"][1]["reachability"], "none");
        assert_eq!(json["voters"][1]["reachability"], "none");
        assert!(json["recovered"].is_null());
    }
}
