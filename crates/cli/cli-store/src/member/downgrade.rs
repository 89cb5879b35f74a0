//! `skein downgrade`: prepares the mesh for a rolling downgrade to the previous minor version.

use std::io::{self, Write};
use std::process::ExitCode;

use cli_base::client::runner::Remote;
use cli_base::client::session::{MeshCommand, Session};
use cli_base::error::{CommandError, ErrorKind};
use cli_base::output::{Output, Report};
use serde::Serialize;
use store_api::errors;
use store_api::etcdserverpb::DowngradeRequest;
use store_api::etcdserverpb::downgrade_request::DowngradeAction;
use store_client::ClientError;
use tonic::{Code, Status};

/// Manage a rolling downgrade to the previous minor version
#[derive(Debug, clap::Subcommand)]
pub enum DowngradeCommand {
    Validate(Remote<Validate>),
    Enable(Remote<Enable>),
    Cancel(Remote<Cancel>),
}

impl DowngradeCommand {
    pub fn run(self) -> ExitCode {
        match self {
            Self::Validate(command) => command.run(),
            Self::Enable(command) => command.run(),
            Self::Cancel(command) => command.run(),
        }
    }
}

/// Check whether the mesh can be downgraded, without changing anything
#[derive(Debug, clap::Args)]
#[command(after_help = "\
Example:
  skein downgrade validate 0.5")]
pub struct Validate {
    /// Target minor version, such as 0.1
    version: String,
}

/// Start a downgrade to the previous minor version
#[derive(Debug, clap::Args)]
#[command(after_help = "\
Examples:
  skein downgrade enable 0.5           # then restart each node with the older binary
  skein status                         # shows the version of each node and of the cluster

From then on, features that the older version lacks are refused. The downgrade completes when every
node runs the older version. Stop each node with SIGTERM before replacing its binary, one at a time
to keep the quorum.")]
pub struct Enable {
    /// Target minor version, such as 0.1
    version: String,
}

/// Cancel a downgrade
#[derive(Debug, clap::Args)]
#[command(after_help = "\
Example:
  skein downgrade cancel               # then upgrade the nodes that were already downgraded")]
pub struct Cancel {}

impl MeshCommand for Validate {
    async fn run(self, session: &Session, output: &mut Output<'_>) -> Result<(), CommandError> {
        let (action, step) = (DowngradeAction::Validate, Step::Possible);
        output.show(&send(session, action, step, Some(self.version)).await?)
    }
}

impl MeshCommand for Enable {
    async fn run(self, session: &Session, output: &mut Output<'_>) -> Result<(), CommandError> {
        let (action, step) = (DowngradeAction::Enable, Step::Enabled);
        output.show(&send(session, action, step, Some(self.version)).await?)
    }
}

impl MeshCommand for Cancel {
    async fn run(self, session: &Session, output: &mut Output<'_>) -> Result<(), CommandError> {
        let (action, step) = (DowngradeAction::Cancel, Step::Cancelled);
        output.show(&send(session, action, step, None).await?)
    }
}

async fn send(
    session: &Session,
    action: DowngradeAction,
    downgrade: Step,
    target: Option<String>,
) -> Result<DowngradeReport, CommandError> {
    let request = DowngradeRequest {
        action: action.into(),
        version: target.clone().unwrap_or_default(),
    };
    let response = session.store().downgrade(request).await;
    Ok(DowngradeReport {
        downgrade,
        from: response.map_err(map_refusal)?.version,
        target,
    })
}

/// Translates etcd's downgrade errors into messages with a remedy.
fn map_refusal(error: ClientError) -> CommandError {
    let ClientError::Answered {
        code: code @ (Code::InvalidArgument | Code::FailedPrecondition),
        message,
        ..
    } = error
    else {
        return CommandError::from(error);
    };
    let is = |known: fn() -> Status| errors::is(&message, known);
    let text = if is(errors::wrong_downgrade_version_format) {
        "invalid version; use MAJOR.MINOR, such as 0.1".to_owned()
    } else if is(errors::invalid_downgrade_target_version) {
        "a mesh can be downgraded by one minor version at a time, and not below 0.1; `skein \
         status` shows the current version"
            .to_owned()
    } else if is(errors::downgrade_in_process) {
        "a downgrade is already in progress; finish it, or run `skein downgrade cancel`".to_owned()
    } else if is(errors::no_inflight_downgrade) {
        "no downgrade is in progress".to_owned()
    } else if is(errors::cluster_version_unavailable) {
        "the cluster version is not decided yet; try again in a moment".to_owned()
    } else {
        message
    };
    match code {
        Code::InvalidArgument => CommandError::usage(text),
        _ => CommandError::new(ErrorKind::Refused, text),
    }
}

/// The state of the downgrade after the command.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize)]
#[serde(rename_all = "snake_case")]
enum Step {
    Possible,
    Enabled,
    Cancelled,
}

/// The result of `validate`, `enable` and `cancel`.
#[derive(Debug, Serialize)]
struct DowngradeReport {
    downgrade: Step,
    /// The cluster version before the command.
    from: String,
    target: Option<String>,
}

impl Report for DowngradeReport {
    fn text(&self, out: &mut dyn Write) -> io::Result<()> {
        let from = &self.from;
        let target = self.target.as_deref().unwrap_or_default();
        match self.downgrade {
            Step::Possible => writeln!(
                out,
                "the mesh can be downgraded from {from} to {target}; nothing was changed"
            ),
            Step::Enabled => writeln!(
                out,
                "downgrade from {from} to {target} enabled; now restart each node with a \
                 {target} binary, one at a time"
            ),
            Step::Cancelled => writeln!(
                out,
                "the downgrade to {from} is cancelled; the cluster version rises again once all \
                 nodes run the newer binary"
            ),
        }
    }
}

#[cfg(test)]
mod tests {
    use cli_base::output::rendered;
    use serde_json::json;

    use super::*;

    #[test]
    fn reports_the_step_and_what_to_do_next() {
        for (downgrade, target, expected, name) in [
            (
                Step::Possible,
                Some("0.1"),
                "nothing was changed",
                "possible",
            ),
            (
                Step::Enabled,
                Some("0.1"),
                "from 0.2 to 0.1 enabled; now restart",
                "enabled",
            ),
            (Step::Cancelled, None, "rises again", "cancelled"),
        ] {
            let report = DowngradeReport {
                downgrade,
                from: "0.2".to_owned(),
                target: target.map(str::to_owned),
            };
            let (text, json) = rendered(&report);
            assert!(text.contains(expected), "{text}");
            let fields = json!({ "downgrade": name, "from": "0.2", "target": target });
            assert_eq!(json, fields);
        }
    }

    #[test]
    fn refusals_include_a_remedy() {
        let refused = |status: Status| {
            map_refusal(ClientError::Answered {
                code: status.code(),
                message: status.message().to_owned(),
                reason: None,
            })
        };
        for (status, kind, remedy) in [
            (
                errors::wrong_downgrade_version_format(),
                ErrorKind::Usage,
                "MAJOR.MINOR",
            ),
            (
                errors::invalid_downgrade_target_version(),
                ErrorKind::Usage,
                "one minor version",
            ),
            (
                errors::downgrade_in_process(),
                ErrorKind::Refused,
                "downgrade cancel",
            ),
            (
                errors::no_inflight_downgrade(),
                ErrorKind::Refused,
                "in progress",
            ),
            (
                errors::cluster_version_unavailable(),
                ErrorKind::Refused,
                "try again",
            ),
            // Skein's own errors name the nodes, and are passed through.
            (
                Status::failed_precondition("skein: take back n3"),
                ErrorKind::Refused,
                "n3",
            ),
            (errors::request_too_large(), ErrorKind::Usage, "too large"),
        ] {
            let error = refused(status);
            assert_eq!(error.kind, kind, "{}", error.message);
            assert!(error.message.contains(remedy), "{}", error.message);
        }
    }
}
