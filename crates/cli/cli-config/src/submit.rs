//! What all commands that change the config share: their options, approving a plan, and following
//! the change to the nodes.

use std::io;
use std::time::{Duration, Instant};

use cli_base::client::options::duration;
use cli_base::client::session::Session;
use cli_base::client::{changes, queue};
use cli_base::error::CommandError;
use cli_base::output::{Format, Output, StyledReport, TextWriter};
use cli_base::prompt;
use cli_observe::rollout::follow::follow;
use cli_observe::rollout::report::{Rollout, confirmation_reminder};
use control_api::change::{self, Staging};
use mesh_report::impact::Impact;
use serde::Serialize;

use crate::report::{ApplyReport, Mode};
use crate::wait::{self, WaitFlag};

/// In place of a version, selects the newest roll-out.
const NEWEST: u64 = 0;

/// How a change is recorded and delivered.
#[derive(Debug, Default, clap::Args)]
pub(crate) struct ChangeFlags {
    /// The reason for the change, for `skein config history`
    #[arg(short, long, value_name = "TEXT")]
    message: Option<String>,
    /// Send the change to the nodes in stages, show the progress, and revert if a stage fails
    #[arg(long)]
    rollout: bool,
    /// Wait for the active roll-out, and for the changes that were queued earlier, instead of failing
    #[arg(long, requires = "rollout")]
    queue: bool,
    #[command(flatten)]
    acceptance: AcceptFlags,
    /// Return as soon as the roll-out has started
    #[arg(long, requires = "rollout", conflicts_with = "wait")]
    detach: bool,
    /// Send the change to all nodes at once, whatever the RolloutPolicy says; ends and undoes an
    /// active roll-out
    #[arg(long, conflicts_with = "rollout")]
    all_now: bool,
    /// Revert the change unless `skein config confirm` follows within DURATION
    #[arg(long, value_name = "DURATION", value_parser = duration, conflicts_with = "all_now")]
    confirm_within: Option<Duration>,
    #[command(flatten)]
    wait: WaitFlag,
    /// Whether the user can be asked to accept an impact, if standard input does not decide.
    #[arg(skip)]
    pub(crate) can_ask: Option<bool>,
}

// Not a doc comment, because clap would show it in place of the command's summary.
#[derive(Debug, Clone, Default, clap::Args)]
pub(crate) struct AcceptFlags {
    /// Accept one row of the impact, by the id that a dry run or a refusal prints; repeatable
    #[arg(long, value_name = "ID")]
    accept: Vec<String>,
    /// Make the change whatever access it opens and whatever traffic it fails or redirects, and do
    /// not revert it for that
    #[arg(long)]
    accept_impact: bool,
}

impl ChangeFlags {
    /// The flags of a command that has no others.
    pub(crate) fn accepting(acceptance: AcceptFlags) -> Self {
        Self {
            acceptance,
            ..Self::default()
        }
    }

    /// The flags of a command that follows its change if that is staged.
    pub(crate) fn following(wait: WaitFlag) -> Self {
        Self {
            rollout: true,
            wait,
            ..Self::default()
        }
    }

    /// Whether the user accepts a loss that the command has found itself. Removes its id, which the
    /// server would not know.
    pub(crate) fn take_acceptance(&mut self, id: &str) -> bool {
        let count = self.acceptance.accept.len();
        self.acceptance.accept.retain(|it| it != id);
        self.acceptance.accept.len() < count || self.acceptance.accept_impact
    }

    /// A request with these options and no resources.
    pub(crate) fn request(&self) -> change::ApplyRequest {
        let staging = match (self.rollout, self.all_now) {
            (true, _) => Staging::Staged,
            (_, true) => Staging::AllNow,
            _ => Staging::Unspecified,
        };
        let confirm_within = self.confirm_within.unwrap_or_default();
        change::ApplyRequest {
            options: Some(options(self.message.as_deref())),
            staging: staging.into(),
            confirm_within_ms: confirm_within.as_millis().try_into().unwrap_or(u64::MAX),
            ..Default::default()
        }
    }

    /// Adds the options that concern the assessment.
    pub(crate) fn submission(&self, change: change::ApplyRequest) -> change::SubmitRequest {
        change::SubmitRequest {
            change: Some(change),
            accept_impact: self.acceptance.accept_impact,
            if_revision: None,
        }
    }

    /// Shows a change. If it was committed, follows it to the nodes on request.
    pub(crate) async fn finish(
        &self,
        mut report: ApplyReport,
        session: &Session,
        output: &mut Output<'_>,
    ) -> Result<(), CommandError> {
        for line in report.impact_warning() {
            output.note(&line);
        }
        if !report.is_committed() {
            let shown = output.show(&report);
            // A closed output must not hide a refusal from the exit code.
            return report.verdict().and(shown);
        }
        let version = report.config_revision;
        let follows = (self.rollout && !self.detach) || self.wait.timeout.is_some();
        // A repeated command must not report plain success for a change that may still be reverted.
        let active = match report.has_effect() {
            true => None,
            false => rollout_of(session, NEWEST).await.filter(Rollout::is_active),
        };
        if follows && (report.staged || active.is_some()) {
            report.staged = true;
            let version = active.map_or(version, |it| it.version);
            return self.follow(report, version, session, output).await;
        }
        let (is_staged, committed) = (report.staged, Instant::now());
        let confirm_within = self.confirm_within.filter(|_| report.has_effect());
        let shown = wait_and_show(report, self.wait, session, output).await;
        let reminder = match confirm_within {
            _ if active.is_some() => active.as_ref().map(Rollout::summary),
            _ if is_staged => Some(format!(
                "version {version} is rolling out in stages; follow it with `skein rollout status \
                 --watch`"
            )),
            // The timer has run since the commit, and may have expired during the wait.
            Some(time) if self.wait.timeout.is_some() => {
                let rollout = rollout_of(session, version).await;
                if let Some(ended) = rollout.as_ref().filter(|it| !it.is_active()) {
                    ended.outcome()?;
                }
                let left = time.saturating_sub(committed.elapsed());
                let estimate = || confirmation_reminder(version, left.as_secs());
                Some(rollout.as_ref().map_or_else(estimate, Rollout::summary))
            }
            Some(time) => Some(confirmation_reminder(version, time.as_secs())),
            None => None,
        };
        if let Some(reminder) = reminder {
            output.note(&reminder);
        }
        shown
    }

    async fn follow(
        &self,
        mut report: ApplyReport,
        version: u64,
        session: &Session,
        output: &mut Output<'_>,
    ) -> Result<(), CommandError> {
        // Text shows the change before its progress; JSON is one value, at the end.
        let is_text = output.format() == Format::Text;
        let shown = if is_text {
            output.show(&report)
        } else {
            Ok(())
        };
        output.note(&format!(
            "rolling out version {version}; it continues if you interrupt this command"
        ));
        let rollout = follow(session, version, output).await?;
        let outcome = rollout.outcome();
        if outcome.is_ok() {
            output.note(&rollout.summary());
            if let Some(timeout) = self.wait.timeout {
                let applied = wait::wait(
                    session,
                    version,
                    &report.changes,
                    report.restored_version.is_some(),
                    timeout,
                    output,
                )
                .await?;
                output.note(&applied.to_string());
                report.set_applied(applied);
            }
        }
        report.rollout = Some(rollout);
        let shown = if is_text { shown } else { output.show(&report) };
        // A closed output must not hide a revert from the exit code.
        outcome.and(shown)
    }
}

/// The options of a write by this user.
pub(crate) fn options(message: Option<&str>) -> change::ChangeOptions {
    change::ChangeOptions {
        message: message.unwrap_or_default().to_owned(),
        claimed_author: changes::claimed_author(),
        ..Default::default()
    }
}

/// Commits a change, unless it is refused for its impact, which [`ChangeFlags::finish`] reports. On a
/// terminal, the user may accept lost protections and an outage.
pub(crate) async fn send(
    session: &Session,
    request: &change::SubmitRequest,
    flags: &ChangeFlags,
    output: &mut Output<'_>,
) -> Result<ApplyReport, CommandError> {
    let mut accepted = flags.acceptance.accept.clone();
    loop {
        let submit = async || changes::submit(session, request, &accepted).await;
        let response = match flags.queue {
            true => queue::in_order(session, output, submit).await?,
            false => queue::when_free(session, output, submit).await?,
        };
        let endpoint = session.store().preferred_endpoint();
        let report = ApplyReport::assessed(response, Mode::Applied, endpoint, &accepted)?;
        let Some(blocking) = report.blocking_impact() else {
            return Ok(report);
        };
        match ask(flags, &blocking, report).await? {
            Some(refused) => return Ok(refused),
            None => accepted.extend(blocking.unaccepted),
        }
    }
}

/// Asks the user to accept what blocks the change of `report`, and fails if they decline. Returns the
/// report if they cannot be asked.
pub(crate) async fn ask(
    flags: &ChangeFlags,
    blocking: &Impact,
    report: ApplyReport,
) -> Result<Option<ApplyReport>, CommandError> {
    if !can_be_accepted(blocking) || !flags.can_ask.unwrap_or_else(prompt::is_interactive) {
        return Ok(Some(report));
    }
    preview(&Plan(report))?;
    confirm("Accept this, and apply the change?").await?;
    Ok(None)
}

/// Whether a protection or nearly all traffic is lost, and the user sees and may accept every row
/// that refuses the change.
fn can_be_accepted(blocking: &Impact) -> bool {
    let loses_protection = (blocking.access.iter()).any(|it| blocking.unaccepted.contains(&it.id));
    (loses_protection || blocking.outage)
        && !blocking.omits_unaccepted
        && !blocking.opens_other_namespaces
        && !blocking.fails_other_namespaces
}

/// Validates a change, and reports the effect that it would have on the config and the traffic.
pub(crate) async fn plan(
    session: &Session,
    request: &change::SubmitRequest,
    flags: &ChangeFlags,
) -> Result<ApplyReport, CommandError> {
    let mut request = request.clone();
    options_of(&mut request).dry_run = true;
    let accepted = &flags.acceptance.accept;
    let response = changes::submit(session, &request, accepted).await?;
    let endpoint = session.store().preferred_endpoint();
    ApplyReport::assessed(response, Mode::DryRun, endpoint, accepted)
}

pub(crate) fn options_of(request: &mut change::SubmitRequest) -> &mut change::ChangeOptions {
    let change = request.change.get_or_insert_default();
    change.options.get_or_insert_default()
}

/// Shows a plan that has an effect, and asks for approval. Returns the config revision for which
/// the plan holds.
pub(crate) async fn approve(
    plan: ApplyReport,
    question: &'static str,
) -> Result<u64, CommandError> {
    let revision = plan.config_revision;
    if plan.has_effect() {
        preview(&Plan(plan))?;
        confirm(question).await?;
    }
    Ok(revision)
}

fn preview(plan: &Plan) -> Result<(), CommandError> {
    let shown = Output::preview().show(plan);
    shown.map_err(|error| CommandError::failed(error.message))
}

/// The session keeps its connection and its certificate fresh while the user reads.
async fn confirm(question: &'static str) -> Result<(), CommandError> {
    let answer = tokio::task::spawn_blocking(|| prompt::confirm(question)).await;
    answer.map_err(|error| CommandError::failed(error.to_string()))?
}

/// Shows a change that goes to all nodes at once; with `--wait`, after they have applied it.
pub(crate) async fn wait_and_show(
    mut report: ApplyReport,
    flag: WaitFlag,
    session: &Session,
    output: &mut Output<'_>,
) -> Result<(), CommandError> {
    if let Some(timeout) = flag.timeout {
        let applied = wait::wait(
            session,
            report.config_revision,
            &report.changes,
            report.restored_version.is_some(),
            timeout,
            output,
        )
        .await?;
        report.set_applied(applied);
    }
    if report.is_committed() && !report.staged {
        let roots = wait::root_warnings(session, report.config_revision, &report.changes).await;
        report.warnings.extend(roots);
    }
    output.show(&report)
}

/// The roll-out of `version`, or the [`NEWEST`]. `None` also if the roll-outs cannot be read.
async fn rollout_of(session: &Session, version: u64) -> Option<Rollout> {
    let request = change::StatusRequest { version, limit: 1 };
    let rollouts = changes::rollouts(session, request).await.ok()?.rollouts;
    rollouts.into_iter().next().map(Rollout::from)
}

#[derive(Serialize)]
struct Plan(ApplyReport);

impl StyledReport for Plan {
    fn text(&self, out: &mut TextWriter<'_>) -> io::Result<()> {
        self.0.write_plan(out)
    }
}
