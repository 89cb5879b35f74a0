//! `skein kv restore`: brings keys back from the history or from a backup.

use std::fs::File;
use std::path::{Path, PathBuf};

use cli_base::client::keys;
use cli_base::client::session::{MeshCommand, Session};
use cli_base::error::CommandError;
use cli_base::output::{Output, escape};
use model::is_application_key;
use store_api::keyspb::plan_restore_request::Target;
use store_api::keyspb::{PlanRestoreRequest, Selection};
use store_mvcc::KeyRange;
use store_raft::read_archive;

use super::interaction::{blocking, invalid, unreadable};
use super::plan::{Mode, Plan, Values};
use super::selection::KeyOrPrefix;
use super::time::parse_target;

/// Bring a key or a prefix back to an earlier state, in one revision
#[derive(Debug, clap::Args)]
#[command(after_help = "\
Examples:
  skein kv restore shop/ --to 4711
  skein kv restore shop/db --to 10m --dry-run
  skein kv restore shop/ --from nightly.skein --yes

Keys that were created since are deleted, and keys with a lease are left alone. If the history
lacks a key, or a key changes after the preview, nothing is written and the exit code is 3.")]
pub struct Restore {
    #[command(flatten)]
    keys: KeyOrPrefix,
    /// The state to restore: a revision, an RFC 3339 time, or a duration ago
    #[arg(long, value_name = "REVISION|TIME", value_parser = parse_target)]
    #[arg(required_unless_present = "from", conflicts_with = "from")]
    to: Option<Target>,
    /// Restore the state in this backup, from `skein snapshot save` or --snapshot-dir
    #[arg(long, value_name = "FILE")]
    from: Option<PathBuf>,
    /// Show the changes without writing them
    #[arg(long)]
    dry_run: bool,
    /// Do not ask for confirmation
    #[arg(short, long)]
    yes: bool,
}

impl MeshCommand for Restore {
    async fn run(self, session: &Session, output: &mut Output<'_>) -> Result<(), CommandError> {
        let (store, selection) = (session.store(), self.keys.selection()?);
        let plan = if let Some(file) = self.from {
            let wanted = selection.clone();
            let (values, revision) = blocking(move || read_backup(&file, &wanted)).await?;
            let (mut plan, _) = Plan::compare(store, selection, values, true).await?;
            plan.report.restored_revision = Some(revision);
            plan
        } else {
            let request = PlanRestoreRequest {
                selection: Some(selection.clone()),
                target: self.to,
            };
            Plan::from_history(selection, keys::plan_restore(store, &request).await?)
        };
        let mode = match (self.dry_run, self.yes) {
            (true, _) => Mode::DryRun,
            (false, true) => Mode::Write,
            (false, false) => Mode::Ask,
        };
        plan.execute(mode, store, output).await
    }
}

/// Returns the selected keys of a backup, and its revision.
fn read_backup(file: &Path, selection: &Selection) -> Result<(Values, i64), CommandError> {
    // A missing file has another exit code than a corrupt one.
    File::open(file).map_err(|error| unreadable(file, &error))?;
    let (_, image) = read_archive(file).map_err(|error| invalid(file, &error.to_string()))?;
    let range = match selection.prefix {
        true => KeyRange::prefix(selection.key.clone()),
        false => KeyRange::key(selection.key.clone()),
    };
    let values: Values = image
        .live(&range)
        .filter(|kv| kv.lease == 0 && is_application_key(kv.key()))
        .map(|kv| (kv.shared_key(), kv.shared_value()))
        .collect();
    if values.is_empty() {
        let problem = format!(
            "the backup has no key without a lease that matches `{}`; check the name, or use \
             another backup",
            escape::line(&selection.key)
        );
        return Err(invalid(file, &problem));
    }
    Ok((values, image.revision()))
}
