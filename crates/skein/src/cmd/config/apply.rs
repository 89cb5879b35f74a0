//! `skein apply`: writes config documents to the mesh in one transaction.
//!
//! The leader validates the change against the rest of the config before it commits.

use std::time::SystemTime;

use control_api::change;
use proxy_config::Name;

use crate::client::session::{MeshCommand, Session};
use crate::cmd::config::documents::{Inputs, document};
use crate::cmd::config::report::ApplyReport;
use crate::cmd::config::submit::{self, ChangeFlags};
use crate::error::CommandError;
use crate::output::{Output, age};
use crate::prompt;

/// Create or update config resources in one transaction
#[derive(Debug, clap::Args)]
#[command(after_help = "\
Examples:
  skein apply -f shop.yaml -m 'Add the checkout route'
  skein apply -f config/ --dry-run              # validate on the leader and show the changes
  skein apply -f config/ --wait                 # wait until every live node has applied it
  skein apply -f config/ --rollout              # in stages; a bad stage reverts the change
  skein apply -f edge.yaml --confirm-within 5m  # reverts unless `skein config confirm` follows
  skein apply -f config/ --owner shop --prune   # also delete what is no longer in the files
  sed s/v1/v2/ shop.yaml | skein apply -f -

Without --prune, resources that are not in the input are left unchanged. If the config is invalid,
nothing is applied: every error is listed with its position and a remedy, and the exit code is 3.
If a roll-out is reverted, aborted or paused, the exit code is 1.")]
pub(crate) struct Apply {
    #[command(flatten)]
    inputs: Inputs,
    /// Validate on the leader and show the changes without applying them
    #[arg(long, conflicts_with = "wait")]
    dry_run: bool,
    #[command(flatten)]
    change: ChangeFlags,
    /// Record NAME as the owner of these resources
    #[arg(long, value_name = "NAME")]
    owner: Option<Name>,
    /// Also delete the owner's resources that are not in the input; with --namespace, only there
    #[arg(long, requires = "owner")]
    prune: bool,
    /// Replace the owner of existing resources, or remove it if the input names none
    #[arg(long)]
    take_over: bool,
    /// Prune without showing the plan and asking
    #[arg(short, long)]
    yes: bool,
}

impl MeshCommand for Apply {
    async fn run(self, session: &Session, output: &mut Output<'_>) -> Result<(), CommandError> {
        let loaded = self.inputs.load(session.namespace())?;
        let prune_namespace = session.namespace().filter(|_| self.prune);
        let request = change::ApplyRequest {
            documents: loaded.resources.iter().map(document).collect(),
            owner: self.owner.as_ref().map(Name::to_string).unwrap_or_default(),
            prune: self.prune,
            prune_namespace: prune_namespace.unwrap_or_default().to_owned(),
            take_over: self.take_over,
            ..self.change.request()
        };
        let report = self.send(session, request).await;
        let mut report = report.map_err(|error| loaded.locate(error))?;
        let stored = loaded.stored_targets(session).await;
        report.warnings = loaded.warnings(&stored, age::unix_seconds(SystemTime::now()));
        match self.dry_run {
            true => output.show(&report),
            false => self.change.finish(report, session, output).await,
        }
    }
}

impl Apply {
    async fn send(
        &self,
        session: &Session,
        mut request: change::ApplyRequest,
    ) -> Result<ApplyReport, CommandError> {
        if self.dry_run {
            return submit::plan(session, &request).await;
        }
        if self.prune && !self.yes && self.can_ask() {
            let plan = submit::plan(session, &request).await?;
            let revision = submit::approve(plan, "Apply this plan?").await?;
            let options = request.options.get_or_insert_default();
            options.expected_config_revision = Some(revision);
        }
        submit::send(session, &request).await
    }

    fn can_ask(&self) -> bool {
        prompt::is_interactive()
            || (self.inputs.reads_stdin() && prompt::is_interactive_in_pipeline())
    }
}
