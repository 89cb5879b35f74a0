//! `skein rollout promote`, `pause`, `resume` and `abort`, and `skein config confirm`.

use cli_base::client::changes;
use cli_base::client::session::{MeshCommand, Session};
use cli_base::error::CommandError;
use cli_base::output::Output;
use control_api::change::{self, SteerAction};

use super::report::Rollout;
use super::status::StatusReport;

/// End the current stage without a verdict, and start the next
#[derive(Debug, clap::Args)]
#[command(after_help = "\
Examples:
  skein rollout promote              # for example, when there is too little traffic to judge
  skein rollout promote --all-now

The roll-out records who promoted it. If the RolloutPolicy has stage_by_default, promoting needs
permission to write the whole config.")]
pub struct Promote {
    #[command(flatten)]
    target: Target,
    /// Skip all remaining stages
    #[arg(long)]
    all_now: bool,
}

/// Hold the roll-out in its current stage
#[derive(Debug, clap::Args)]
#[command(after_help = "\
Example:
  skein rollout pause

A paused roll-out is still reverted if its stage fails.")]
pub struct Pause {
    #[command(flatten)]
    target: Target,
}

/// Continue a paused roll-out
#[derive(Debug, clap::Args)]
#[command(after_help = "\
Example:
  skein rollout resume && skein rollout status --watch")]
pub struct Resume {
    #[command(flatten)]
    target: Target,
}

/// End the roll-out, and undo its change in a new version
#[derive(Debug, clap::Args)]
#[command(after_help = "\
Example:
  skein rollout abort")]
pub struct Abort {
    #[command(flatten)]
    target: Target,
}

/// Keep a change that was applied with --confirm-within
#[derive(Debug, clap::Args)]
#[command(after_help = "\
Example:
  skein apply -f edge.yaml --confirm-within 5m
  skein config confirm

If the change has already been reverted, the exit code is 4.")]
pub struct Confirm {
    #[command(flatten)]
    target: Target,
}

/// The roll-out that a command is meant for.
#[derive(Debug, clap::Args)]
struct Target {
    /// Fail unless this is the version in progress
    #[arg(id = "number", value_name = "VERSION", value_parser = clap::value_parser!(u64).range(1..))]
    version: Option<u64>,
}

impl Target {
    async fn steer(
        self,
        action: SteerAction,
        session: &Session,
        output: &mut Output<'_>,
    ) -> Result<(), CommandError> {
        let request = change::SteerRequest {
            action: action.into(),
            version: self.version.unwrap_or(0),
            claimed_author: changes::claimed_author(),
        };
        let response = changes::steer(session, &request).await?;
        output.show(&StatusReport {
            rollout: response.rollout.map(Rollout::from),
        })
    }
}

impl MeshCommand for Promote {
    async fn run(self, session: &Session, output: &mut Output<'_>) -> Result<(), CommandError> {
        let action = match self.all_now {
            true => SteerAction::PromoteAll,
            false => SteerAction::Promote,
        };
        self.target.steer(action, session, output).await
    }
}

impl MeshCommand for Pause {
    async fn run(self, session: &Session, output: &mut Output<'_>) -> Result<(), CommandError> {
        self.target.steer(SteerAction::Pause, session, output).await
    }
}

impl MeshCommand for Resume {
    async fn run(self, session: &Session, output: &mut Output<'_>) -> Result<(), CommandError> {
        self.target
            .steer(SteerAction::Resume, session, output)
            .await
    }
}

impl MeshCommand for Abort {
    async fn run(self, session: &Session, output: &mut Output<'_>) -> Result<(), CommandError> {
        self.target.steer(SteerAction::Abort, session, output).await
    }
}

impl MeshCommand for Confirm {
    async fn run(self, session: &Session, output: &mut Output<'_>) -> Result<(), CommandError> {
        self.target
            .steer(SteerAction::Confirm, session, output)
            .await
    }
}
