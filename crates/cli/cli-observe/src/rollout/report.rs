//! A roll-out as text and JSON, and the exit status that its state means.

use std::io::{self, Write};

use cli_base::error::{CommandError, ErrorKind};
use cli_base::output::table::Table;
use cli_base::output::{StyledReport, TextWriter, age};
use control_api::change::{self, RolloutState, StageState};
use model::reason::split_not_judged;
use serde::{Serialize, Serializer};

/// Text lists this many nodes by name; JSON lists all.
const NAMES_SHOWN_MAX: usize = 4;

/// The progress of one version through the mesh.
#[derive(Debug, Clone, Serialize)]
pub struct Rollout {
    pub version: u64,
    #[serde(serialize_with = "serialize_state")]
    pub(super) state: RolloutState,
    pub(super) author: String,
    pub(super) message: String,
    pub(super) started_unix_seconds: u64,
    finished_unix_seconds: Option<u64>,
    pub(super) stages: Vec<Stage>,
    pub(super) reason: String,
    not_judged: Vec<String>,
    pub(crate) waiting_nodes: Vec<String>,
    confirm_remaining_seconds: Option<u64>,
    pub(crate) undone_by: Option<u64>,
}

#[derive(Debug, Clone, Serialize)]
pub(super) struct Stage {
    name: String,
    nodes: Vec<String>,
    #[serde(serialize_with = "serialize_stage_state")]
    pub(super) state: StageState,
    pub(super) detail: String,
}

impl From<change::Rollout> for Rollout {
    fn from(rollout: change::Rollout) -> Self {
        let state = rollout.state();
        let stage = |stage: change::Stage| Stage {
            state: stage.state(),
            name: stage.name,
            nodes: stage.nodes,
            detail: stage.detail,
        };
        let (reason, not_judged) = match rollout.remarks {
            Some(remarks) => (remarks, rollout.not_judged),
            None => split_not_judged(&rollout.reason),
        };
        Self {
            version: rollout.version,
            state,
            author: rollout.author,
            message: rollout.message,
            started_unix_seconds: rollout.started_ms / 1000,
            finished_unix_seconds: (rollout.finished_ms != 0).then_some(rollout.finished_ms / 1000),
            stages: rollout.stages.into_iter().map(stage).collect(),
            reason,
            not_judged,
            waiting_nodes: rollout.waiting_nodes,
            confirm_remaining_seconds: (state == RolloutState::AwaitingConfirmation)
                .then_some(rollout.confirm_remaining_ms / 1000),
            undone_by: (rollout.undone_by != 0).then_some(rollout.undone_by),
        }
    }
}

impl Rollout {
    /// Whether it has not finished. A state of a newer release counts as active.
    pub fn is_active(&self) -> bool {
        use RolloutState::{Aborted, Completed, Reverted};
        !matches!(self.state, Completed | Reverted | Aborted)
    }

    /// Whether it advances without an operator.
    pub(super) fn is_running(&self) -> bool {
        matches!(
            self.state,
            RolloutState::Running | RolloutState::Unspecified
        )
    }

    /// The index of the stage that is being judged.
    pub(super) fn current_stage(&self) -> Option<usize> {
        let mut stages = self.stages.iter();
        stages.position(|stage| stage.state == StageState::Running)
    }

    /// Names a stage: `stage 1 of 3 (one node: n2)`.
    pub(super) fn stage_label(&self, index: usize) -> String {
        let Stage { name, nodes, .. } = &self.stages[index];
        let (number, count) = (index + 1, self.stages.len());
        match nodes.is_empty() {
            true => format!("stage {number} of {count} ({name})"),
            false => format!("stage {number} of {count} ({name}: {})", names(nodes)),
        }
    }

    /// One line with the state, its reason, and what the operator must do, if anything.
    pub fn summary(&self) -> String {
        let version = self.version;
        let stage = self.current_stage().map(|index| self.stage_label(index));
        let stage = stage.map(|it| format!(" in {it}")).unwrap_or_default();
        let undone = self.undone_by.map(|it| format!(" in version {it}"));
        let undone = undone.unwrap_or_default();
        let reason = match self.reason.as_str() {
            "" => String::new(),
            reason => format!(": {reason}"),
        };
        let state = match self.state {
            RolloutState::Running | RolloutState::Unspecified => {
                format!("version {version} is rolling out{stage}{reason}")
            }
            RolloutState::Paused => format!(
                "the roll-out of version {version} is paused{stage}{reason}; run `skein rollout \
                 resume`, `skein rollout promote` or `skein rollout abort`"
            ),
            RolloutState::AwaitingConfirmation => {
                confirmation_reminder(version, self.confirm_remaining_seconds.unwrap_or(0))
            }
            RolloutState::Completed => format!("version {version} runs on all nodes{reason}"),
            RolloutState::Reverted => format!("version {version} was reverted{undone}{reason}"),
            RolloutState::Aborted => {
                format!("the roll-out of version {version} was aborted{undone}{reason}")
            }
        };
        match self.not_judged.is_empty() {
            true => state,
            false => format!("{state}; not judged: {}", names(&self.not_judged)),
        }
    }

    /// Succeeds if the version has reached all nodes.
    pub fn outcome(&self) -> Result<(), CommandError> {
        let kind = match self.state {
            RolloutState::Completed | RolloutState::AwaitingConfirmation => return Ok(()),
            RolloutState::Reverted | RolloutState::Aborted => ErrorKind::Reverted,
            _ => ErrorKind::NotApplied,
        };
        Err(CommandError::new(kind, self.summary()))
    }
}

impl StyledReport for Rollout {
    fn text(&self, out: &mut TextWriter<'_>) -> io::Result<()> {
        out.wrap_lines();
        writeln!(out, "{}", self.summary())?;
        let started = age::utc(self.started_unix_seconds);
        match self.author.as_str() {
            "" => writeln!(out, "started {started} UTC")?,
            author => writeln!(out, "started {started} UTC by {author}")?,
        }
        if !self.message.is_empty() {
            writeln!(out, "message: {}", self.message)?;
        }
        if !self.stages.is_empty() {
            let mut table = Table::new(&["STAGE", "STATE", "NODES", "DETAIL"]);
            for stage in &self.stages {
                table.row([
                    stage.name.clone(),
                    stage_state_label(stage.state).to_owned(),
                    names(&stage.nodes),
                    stage.detail.clone(),
                ]);
            }
            table.write(out)?;
        }
        if self.not_judged.len() > NAMES_SHOWN_MAX {
            writeln!(out, "not judged:")?;
            for field in &self.not_judged {
                writeln!(out, "  {field}")?;
            }
        }
        if !self.waiting_nodes.is_empty() {
            let waiting = names(&self.waiting_nodes);
            writeln!(out, "still on the previous version: {waiting}")?;
        }
        Ok(())
    }
}

/// What to do about a version that is reverted in `seconds` unless it is confirmed.
pub fn confirmation_reminder(version: u64, seconds: u64) -> String {
    let left = match (seconds / 3600, seconds / 60 % 60, seconds % 60) {
        (0, 0, seconds) => format!("{seconds}s"),
        (0, minutes, 0) => format!("{minutes}m"),
        (0, minutes, seconds) => format!("{minutes}m{seconds}s"),
        (hours, 0, _) => format!("{hours}h"),
        (hours, minutes, _) => format!("{hours}h{minutes}m"),
    };
    format!("version {version} is reverted in {left} unless you run `skein config confirm`")
}

pub(super) fn state_label(state: RolloutState) -> &'static str {
    match state {
        RolloutState::Running => "running",
        RolloutState::Paused => "paused",
        RolloutState::AwaitingConfirmation => "awaiting_confirmation",
        RolloutState::Completed => "completed",
        RolloutState::Reverted => "reverted",
        RolloutState::Aborted => "aborted",
        RolloutState::Unspecified => "unknown",
    }
}

pub(super) fn stage_state_label(state: StageState) -> &'static str {
    match state {
        StageState::Unspecified => "pending",
        StageState::Running => "running",
        StageState::Passed => "passed",
        StageState::Promoted => "promoted",
        StageState::Failed => "failed",
        StageState::Stopped => "stopped",
    }
}

fn serialize_state<S: Serializer>(state: &RolloutState, to: S) -> Result<S::Ok, S::Error> {
    to.serialize_str(state_label(*state))
}

fn serialize_stage_state<S: Serializer>(state: &StageState, to: S) -> Result<S::Ok, S::Error> {
    to.serialize_str(stage_state_label(*state))
}

fn names(nodes: &[String]) -> String {
    match nodes.split_at_checked(NAMES_SHOWN_MAX) {
        Some((shown, rest)) if !rest.is_empty() => {
            format!("{} and {} more", shown.join(", "), rest.len())
        }
        _ => nodes.join(", "),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_time_left_is_shown_in_at_most_two_units() {
        let times = [
            (9, "9s"),
            (300, "5m"),
            (299, "4m59s"),
            (3_601, "1h"),
            (5_430, "1h30m"),
        ];
        for (seconds, shown) in times {
            let reminder = confirmation_reminder(7, seconds);
            assert!(reminder.contains(&format!(" in {shown} ")), "{reminder}");
        }
    }

    #[test]
    fn a_long_list_of_nodes_is_shortened() {
        let nodes: Vec<_> = (1..=9).map(|number| format!("n{number}")).collect();
        assert_eq!(names(&nodes[..4]), "n1, n2, n3, n4");
        assert_eq!(names(&nodes), "n1, n2, n3, n4 and 5 more");
    }
}
