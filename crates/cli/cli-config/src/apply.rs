//! `skein apply`: writes config documents to the mesh in one transaction.
//!
//! The leader validates the change against the rest of the config before it commits.

use cli_base::client::session::{MeshCommand, Session};
use cli_base::error::CommandError;
use cli_base::output::Output;
use cli_base::prompt;
use control_api::change;
use proxy_config::Name;

use crate::documents::{Inputs, document};
use crate::submit::{self, ChangeFlags};

/// Create or update config resources in one transaction
#[derive(Debug, clap::Args)]
#[command(after_help = "\
Examples:
  skein apply -f shop.yaml -m 'Add the checkout route'
  skein apply -f config/ --dry-run              # show the changes and their impact on traffic
  skein apply -f config/ --wait                 # wait until every live node has applied it
  skein apply -f config/ --rollout              # in stages; a bad stage reverts the change
  skein apply -f config/ --rollout --queue      # after the roll-outs that came first
  skein apply -f edge.yaml --confirm-within 5m  # reverts unless `skein config confirm` follows
  skein apply -f config/ --owner shop --prune   # also delete what is no longer in the files
  sed s/v1/v2/ shop.yaml | skein apply -f -

Without --prune, resources that are not in the input are left unchanged. If the config is invalid,
nothing is applied: every error is listed with its position and a remedy, and the exit code is 3.
If a roll-out is refused for its impact, reverted, aborted or paused, the exit code is 1.")]
pub struct Apply {
    #[command(flatten)]
    inputs: Inputs,
    /// Show the changes and their impact on recent traffic, without applying them
    #[arg(long, conflicts_with = "wait")]
    dry_run: bool,
    #[command(flatten)]
    change: ChangeFlags,
    /// Fail with exit code 3 if a resource that this would write or prune has changed since
    /// revision N, as `config get`, `list` and `export` report it; 0 only creates
    #[arg(long, value_name = "N", value_parser = clap::value_parser!(i64).range(0..))]
    if_revision: Option<i64>,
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
        let mut request = change::SubmitRequest {
            if_revision: self.if_revision,
            ..self.change.submission(request)
        };
        if self.dry_run || (self.prune && !self.yes && self.can_ask()) {
            let plan = submit::plan(session, &request, &self.change).await;
            let mut plan = plan.map_err(|error| loaded.locate(error))?;
            loaded.complete_warnings(&mut plan.warnings);
            if self.dry_run || plan.verdict().is_err() {
                return self.change.finish(plan, session, output).await;
            }
            let revision = submit::approve(plan, "Apply this plan?").await?;
            submit::options_of(&mut request).expected_config_revision = Some(revision);
        }
        let report = submit::send(session, &request, &self.change, output).await;
        let mut report = report.map_err(|error| loaded.locate(error))?;
        loaded.complete_warnings(&mut report.warnings);
        self.change.finish(report, session, output).await
    }
}

impl Apply {
    fn can_ask(&self) -> bool {
        prompt::is_interactive()
            || (self.inputs.reads_stdin() && prompt::is_interactive_in_pipeline())
    }
}
