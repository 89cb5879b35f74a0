//! `skein kv restore`: brings keys back from the history or from a backup.

use std::fs::File;
use std::path::{Path, PathBuf};

use cli_base::client::keys::{self, ForceFlag};
use cli_base::client::session::{MeshCommand, Session};
use cli_base::error::{CommandError, ErrorKind};
use cli_base::output::{Output, escape};
use model::is_application_key;
use model::shell;
use store_api::keyspb::plan_restore_request::Target;
use store_api::keyspb::{PartialRestore, PlanRestoreRequest, Selection};
use store_raft::{SelectedValues, read_archived_values};

use super::interaction::{blocking, invalid, unreadable};
use super::message::MessageFlag;
use super::missing::Missing;
use super::plan::{Mode, Plan};
use super::selection::{KeyOrPrefix, check_slash, restore_command};
use super::time::{format_target, parse_target};

/// Bring a key or a prefix back to an earlier state, in one revision
#[derive(Debug, clap::Args)]
#[command(after_help = "\
Examples:
  skein kv restore shop/ --to 4711
  skein kv restore shop/db --to 10m --dry-run
  skein kv restore shop/ --from nightly.skein --yes

Keys that were created since are deleted, and keys with a lease are left alone. If a key changes
after the preview, or the history lacks one, nothing is written and the exit code is 3, unless you
pass --skip-missing.")]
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
    /// Leave alone the keys that the history lacks or that change after the preview, list them,
    /// and restore the others
    #[arg(long)]
    skip_missing: bool,
    #[command(flatten)]
    message: MessageFlag,
    #[command(flatten)]
    force: ForceFlag,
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
        let mut plan = if let Some(file) = self.from.clone() {
            let wanted = selection.clone();
            let backup = blocking(move || read_backup(&file, &wanted)).await?;
            let (mut plan, _) = Plan::compare(store, selection, backup.values, true).await?;
            plan.report.restored_revision = Some(backup.revision);
            plan
        } else {
            self.plan_from_history(session, selection).await?
        };
        plan.message = self.message.text;
        plan.force = self.force.force;
        plan.skips_changed = self.skip_missing;
        let mode = match (self.dry_run, self.yes) {
            (true, _) => Mode::DryRun,
            (false, true) => Mode::Write,
            (false, false) => Mode::Ask,
        };
        plan.execute(mode, session, output).await
    }
}

impl Restore {
    async fn plan_from_history(
        &self,
        session: &Session,
        selection: Selection,
    ) -> Result<Plan, CommandError> {
        let request = PlanRestoreRequest {
            selection: Some(selection.clone()),
            target: self.to,
        };
        let response = keys::plan_restore(session.store(), &request).await;
        if !matches!(&response, Err(error) if error.kind != ErrorKind::Refused) {
            check_slash(session.store(), &selection).await?;
        }
        let response = response?;
        let missing = Missing::of(&response);
        let PartialRestore {
            plan,
            restorable_revision,
            ..
        } = response;
        let mut plan = Plan::from_history(selection, plan.unwrap_or_default());
        // Skipping must not turn a restore that can do nothing into a success.
        if let Some(problem) = missing.describe()
            && !(self.skip_missing && plan.has_writes())
        {
            let remedy = match plan.has_writes() {
                true => format!(
                    "to restore the other keys, run: {}",
                    restore_command(&plan.selection, &self.flags_to_skip(session))
                ),
                false => "no other key is known to differ, so try a backup".to_owned(),
            };
            // For a time, the store may have the revisions, but not their times.
            let message = format!(
                "{problem}, so nothing was written; every key can be restored with --to REVISION \
                 from {restorable_revision} on; {remedy}"
            );
            return Err(CommandError::new(ErrorKind::Refused, message));
        }
        plan.report.missing = missing;
        Ok(plan)
    }

    /// This command's flags, and `--skip-missing`.
    fn flags_to_skip(&self, session: &Session) -> String {
        let target = self.to.map(format_target).unwrap_or_default();
        let mut flags = format!(" --to {target} --skip-missing");
        if !self.message.text.is_empty() {
            flags += &shell::flag("message", self.message.text.as_bytes());
        }
        for (flag, is_set) in [
            (" --dry-run", self.dry_run),
            (" --yes", self.yes),
            (" --force", self.force.force),
        ] {
            flags += if is_set { flag } else { "" };
        }
        flags + &session.mesh().flags
    }
}

fn read_backup(file: &Path, selection: &Selection) -> Result<SelectedValues, CommandError> {
    // A missing file has another exit code than a corrupt one.
    File::open(file).map_err(|error| unreadable(file, &error))?;
    let mut has_keys_below = false;
    let select = |key: &[u8]| match key.strip_prefix(&selection.key[..]) {
        Some(rest) if is_application_key(key) => {
            has_keys_below |= !selection.prefix && rest.starts_with(b"/");
            selection.prefix || rest.is_empty()
        }
        _ => false,
    };
    let backup = read_archived_values(file, select);
    let backup = backup.map_err(|error| invalid(file, &error.to_string()))?;
    if backup.values.is_empty() {
        let key = escape::line(&selection.key);
        let remedy = match has_keys_below {
            true => format!("did you mean `{key}/`?"),
            false => "check the name, or use another backup".to_owned(),
        };
        let problem =
            format!("the backup has no key without a lease that matches `{key}`; {remedy}");
        return Err(invalid(file, &problem));
    }
    Ok(backup)
}
