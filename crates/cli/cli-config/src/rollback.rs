//! `skein config rollback`: restores an earlier config as a new version.

use cli_base::client::session::{MeshCommand, Session};
use cli_base::client::{history, queue};
use cli_base::error::{CommandError, ErrorKind};
use cli_base::output::Output;
use cli_base::prompt;
use control_api::change;
use proxy_config::initial_policy;

use crate::report::{ApplyReport, Mode};
use crate::selector::reference_to;
use crate::submit;
use crate::wait::WaitFlag;

const UNCONFIRMED: &str = "this rollback undoes the first version, so it deletes every resource \
    that you have applied; there is no terminal to ask for confirmation, so nothing was changed; \
    preview with --dry-run, and confirm with --yes";

/// Undo the last change, or restore the config of an earlier version
#[derive(Debug, clap::Args)]
#[command(after_help = "\
Examples:
  skein config rollback              # undo the last change
  skein config rollback 7 -m 'Checkout fails since version 8'
  skein config rollback 7 --dry-run
  skein config rollback --namespace shop
  skein config rollback --local --data-dir /var/lib/skein

A rollback is a new version, so a second `skein config rollback` undoes the first. It goes to all
nodes at once, and aborts an active roll-out that it undoes. It covers only the namespaces that you
may write, or --namespace. On a terminal, it shows its plan and asks. Without one, it needs --yes to
undo the first version, which deletes the whole config.

Undoing the last change restores exactly what ran before. A rollback further back keeps the current
values of Secrets, and is refused if it loses a protection that you have not accepted.")]
pub struct Rollback {
    /// The version whose config to restore [default: the one before the last change]
    #[arg(id = "number", value_name = "VERSION")]
    pub version: Option<u64>,
    /// The reason for the rollback, for `skein config history`
    #[arg(short, long, value_name = "TEXT")]
    message: Option<String>,
    /// Validate on the leader and show the changes without applying them
    #[arg(long, conflicts_with = "wait")]
    dry_run: bool,
    /// Accept one lost protection, by the id that a dry run or a refusal prints; repeatable
    #[arg(long, value_name = "ID")]
    accept: Vec<String>,
    /// Accept every lost protection
    #[arg(long)]
    accept_impact: bool,
    /// Also restore the earlier values of this Secret; repeatable
    #[arg(long, value_name = "[NAMESPACE/]NAME")]
    restore_secret: Vec<String>,
    /// Roll back without showing the plan and asking
    #[arg(short, long)]
    pub yes: bool,
    #[command(flatten)]
    wait: WaitFlag,
    /// Pin only the node with this data directory, until `skein config unpin`; needs no quorum
    #[arg(long, conflicts_with_all = [
        "message", "dry_run", "wait", "context", "namespace", "accept", "accept_impact", "restore_secret"
    ])]
    pub local: bool,
}

impl MeshCommand for Rollback {
    async fn run(mut self, session: &Session, output: &mut Output<'_>) -> Result<(), CommandError> {
        if self.dry_run {
            return output.show(&self.send(session, Mode::DryRun, None).await?);
        }
        let mut expected = None;
        if !self.yes && prompt::is_interactive() {
            let plan = self.send(session, Mode::DryRun, None).await?;
            let shown = plan.blocking_impact().unwrap_or_default().unaccepted;
            self.accept.extend(shown);
            expected = Some(submit::approve(plan, "Roll back?").await?);
        }
        let send = async || {
            if !self.yes && expected.is_none() {
                let plan = self.send(session, Mode::DryRun, None).await?;
                if undoes_first_version(&plan, session).await? {
                    return Err(CommandError::usage(UNCONFIRMED));
                }
            }
            self.send(session, Mode::Applied, expected).await
        };
        let report = queue::when_free(session, output, send).await?;
        if report.staged {
            let flags = submit::ChangeFlags::following(self.wait);
            return flags.finish(report, session, output).await;
        }
        submit::wait_and_show(report, self.wait, session, output).await
    }
}

impl Rollback {
    async fn send(
        &self,
        session: &Session,
        mode: Mode,
        expected_config_revision: Option<u64>,
    ) -> Result<ApplyReport, CommandError> {
        let request = change::RollbackRequest {
            version: self.version,
            accepted: self.accept.clone(),
            accept_impact: self.accept_impact,
            restored_secrets: self.restore_secret.clone(),
            options: Some(change::ChangeOptions {
                dry_run: mode == Mode::DryRun,
                expected_config_revision,
                ..submit::options(self.message.as_deref())
            }),
        };
        let response = history::rollback(session, &request).await?;
        let restored = response.restored_version;
        let mut report = ApplyReport::new(response, mode, session.store().preferred_endpoint())?;
        report.restored_version = Some(restored);
        Ok(report)
    }
}

/// Whether `plan` deletes resources to return to the config that the mesh was created with, which
/// is empty or has only the initial `KeyPolicy`. Aborting a roll-out is never held up.
async fn undoes_first_version(plan: &ApplyReport, session: &Session) -> Result<bool, CommandError> {
    let restored = plan.restored_version.unwrap_or_default();
    if restored > 1 || !plan.deletes() || plan.ended_rollout == Some(restored + 1) {
        return Ok(false);
    }
    if restored == 0 {
        return Ok(true);
    }
    let request = change::ShowRequest {
        version: Some(restored),
        full: false,
    };
    let changes = match history::show(session, request).await {
        Ok(shown) => shown.changes,
        // It belongs to other namespaces.
        Err(error) if error.kind == ErrorKind::NotFound => return Ok(false),
        Err(error) => return Err(error),
    };
    let policy = Some(reference_to(&initial_policy::resource().id()));
    Ok(changes.iter().all(|it| it.resource == policy))
}
