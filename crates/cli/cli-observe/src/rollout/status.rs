//! `skein rollout status`: the active roll-out, or finished ones.

use std::io::{self, Write};

use cli_base::client::session::{MeshCommand, Session};
use cli_base::client::{changes, quorum};
use cli_base::error::CommandError;
use cli_base::output::table::Table;
use cli_base::output::{Output, StyledReport, TextWriter, age};
use control_api::change;
use serde::Serialize;

use super::follow::follow;
use super::report::{Rollout, state_label};

/// Show the active roll-out, or the last one
#[derive(Debug, clap::Args)]
#[command(after_help = "\
Examples:
  skein rollout status
  skein rollout status 12        # the roll-out of version 12
  skein rollout status --all
  skein rollout status --watch   # exits with 1 if it is reverted, aborted or paused")]
pub struct Status {
    /// Show the roll-out of this version
    #[arg(id = "number", value_name = "VERSION", value_parser = clap::value_parser!(u64).range(1..))]
    version: Option<u64>,
    /// List all roll-outs that are kept
    #[arg(long, conflicts_with_all = ["number", "watch"])]
    all: bool,
    /// Show its progress until it finishes or needs an operator
    #[arg(short, long, visible_alias = "follow")]
    watch: bool,
}

impl MeshCommand for Status {
    async fn run(self, session: &Session, output: &mut Output<'_>) -> Result<(), CommandError> {
        let request = change::StatusRequest {
            version: self.version.unwrap_or(0),
            limit: if self.all { 0 } else { 1 },
        };
        let found = changes::rollouts(session, request).await?.rollouts;
        quorum::note_loss(session, output).await;
        let mut rollouts: Vec<_> = found.into_iter().map(Rollout::from).collect();
        if self.all {
            return output.show(&ListReport { rollouts });
        }
        let mut rollout = rollouts.pop();
        if let (None, Some(version)) = (&rollout, self.version) {
            return Err(CommandError::not_found(format!(
                "no roll-out of version {version} is kept; run `skein rollout status --all`"
            )));
        }
        let mut outcome = Ok(());
        if let Some(rollout) = rollout.as_mut().filter(|_| self.watch) {
            if rollout.is_running() {
                *rollout = follow(session, rollout.version, output).await?;
            }
            outcome = rollout.outcome();
        }
        let shown = output.show(&StatusReport { rollout });
        outcome.and(shown)
    }
}

/// The result of `rollout status`, and of the commands that steer a roll-out.
#[derive(Debug, Serialize)]
pub(super) struct StatusReport {
    pub(super) rollout: Option<Rollout>,
}

impl StyledReport for StatusReport {
    fn text(&self, out: &mut TextWriter<'_>) -> io::Result<()> {
        match &self.rollout {
            Some(rollout) => rollout.text(out),
            None => writeln!(out, "no roll-out; start one with `skein apply --rollout`"),
        }
    }
}

/// The result of `rollout status --all`.
#[derive(Debug, Serialize)]
struct ListReport {
    rollouts: Vec<Rollout>,
}

impl StyledReport for ListReport {
    fn text(&self, out: &mut TextWriter<'_>) -> io::Result<()> {
        let mut table = Table::new(&["VERSION", "STATE", "STARTED (UTC)", "AUTHOR", "MESSAGE"]);
        for rollout in &self.rollouts {
            table.row([
                rollout.version.to_string(),
                state_label(rollout.state).to_owned(),
                age::utc(rollout.started_unix_seconds),
                rollout.author.clone(),
                rollout.message.clone(),
            ]);
        }
        table.write(out)
    }
}
