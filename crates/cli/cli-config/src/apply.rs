//! `skein apply`: writes config documents to the mesh in one transaction.
//!
//! The leader validates the change against the rest of the config before it commits.

use std::collections::HashMap;

use cli_base::client::session::{MeshCommand, Session};
use cli_base::error::CommandError;
use cli_base::output::Output;
use cli_base::prompt;
use control_api::change;
use proxy_config::{Name, ResourceId};

use crate::documents::{Documents, Inputs, document};
use crate::resources;
use crate::submit::{self, ChangeFlags};

/// Create or update config resources in one transaction
#[derive(Debug, clap::Args)]
#[command(after_help = "\
Examples:
  skein apply -f shop.yaml -m 'Add the checkout route'
  skein apply -f logs.yaml --merge              # keep the fields that the file omits
  skein apply -f config/ --dry-run              # show the changes and their impact on traffic
  skein apply -f config/ --wait                 # wait until every live node has applied it
  skein apply -f config/ --rollout              # in stages; a bad stage reverts the change
  skein apply -f config/ --rollout --queue      # after the roll-outs that came first
  skein apply -f edge.yaml --confirm-within 5m  # reverts unless `skein config confirm` follows
  skein apply -f config/ --owner shop --prune   # also delete what is no longer in the files
  sed s/v1/v2/ shop.yaml | skein apply -f -

Without --prune, resources that are not in the input are left unchanged. If the config is invalid,
nothing is applied: every error is listed with its position and a remedy, and the exit code is 3.
A change that loses a protection or a field of the Defaults, or that would fail nearly all traffic,
is refused until you accept that. The exit code is then 1, as it is if a roll-out is refused,
reverted, aborted or paused.")]
pub struct Apply {
    #[command(flatten)]
    inputs: Inputs,
    /// Add to the stored resources instead of replacing them: maps are merged, lists are replaced,
    /// and `null` removes a field
    // The stored config includes the roll-out that `--all-now` would undo.
    #[arg(long, conflicts_with = "all_now")]
    merge: bool,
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
    /// Never ask: prune without showing the plan, and fail if an impact needs acceptance
    #[arg(short, long)]
    yes: bool,
}

impl MeshCommand for Apply {
    async fn run(mut self, session: &Session, output: &mut Output<'_>) -> Result<(), CommandError> {
        let loaded = self.load(session).await?;
        self.change.can_ask = Some(!self.yes && self.can_ask());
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
        let asks = self.prune && !self.yes && self.can_ask();
        if self.dry_run || asks || (self.prune && !loaded.skipped.is_empty()) {
            let plan = submit::plan(session, &request, &self.change).await;
            let mut plan = plan.map_err(|error| loaded.locate(error))?;
            loaded.check_pruning(|id| plan.changes.iter().any(|it| it.deletes(id)))?;
            loaded.complete_warnings(&mut plan.warnings);
            if self.dry_run || (asks && plan.verdict().is_err()) {
                return self.change.finish(plan, session, output).await;
            }
            if asks {
                let revision = submit::approve(plan, "Apply this plan?").await?;
                submit::options_of(&mut request).expected_config_revision = Some(revision);
            }
        }
        let report = submit::send(session, &request, &self.change, output).await;
        let mut report = report.map_err(|error| loaded.locate(error))?;
        loaded.complete_warnings(&mut report.warnings);
        self.change.finish(report, session, output).await
    }
}

impl Apply {
    /// With `--merge`, the change then depends on the revision that it was merged into.
    async fn load(&mut self, session: &Session) -> Result<Documents, CommandError> {
        if !self.merge {
            return self.inputs.load(session.namespace());
        }
        let sources = self.inputs.read(session.namespace())?;
        let namespaces = sources.namespaces();
        let read = resources::read_namespaces(session, namespaces.iter().map(|it| &**it)).await?;
        self.if_revision
            .get_or_insert_with(|| resources::revision(&read));
        let values: HashMap<_, _> = read.kvs.iter().map(|kv| (&*kv.key, &kv.value)).collect();
        let stored = |id: &ResourceId| values.get(id.key().as_bytes()).map(|it| it.to_vec());
        sources.parse(&stored, |_| false)
    }

    fn can_ask(&self) -> bool {
        prompt::is_interactive()
            || (self.inputs.reads_stdin() && prompt::is_interactive_in_pipeline())
    }
}
