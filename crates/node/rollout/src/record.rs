//! The stored state of a roll-out, and its transitions.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use model::NodeName;
use serde::{Deserialize, Serialize};

use crate::baseline::Baseline;
use crate::clock::Checkpoint;
use crate::field::Field;
use crate::policy::Policy;
use crate::scope::{Accepted, Affected, NodeSet, Scope, Suspects};
use crate::series::Series;
use crate::stage::{Stage, StageState};
use crate::text::{Plain, duration, names};

/// How often the progress of a stage is stored.
const PROGRESS_INTERVAL_MS: u64 = 1000;
/// How often the figures of a paused roll-out are stored, which may stay paused for days.
const PAUSED_INTERVAL_MS: u64 = 60_000;

/// A roll-out, as the store holds it.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Rollout {
    /// The change that is rolled out.
    pub change: Change,
    /// Its progress or result.
    pub state: State,
    /// The policy from before the change.
    #[serde(default)]
    pub policy: Policy,
    /// Empty until the leader has planned them, and for a change that is not staged.
    #[serde(default)]
    pub stages: Vec<Stage>,
    /// The position of the current stage in `stages`.
    #[serde(default)]
    pub stage: usize,
    /// Why it is paused or has ended, or what it waits for. May be empty.
    #[serde(default)]
    pub reason: String,
    /// When the change was committed, in Unix time.
    #[serde(default)]
    pub started_at_ms: u64,
    /// When the record last changed, in Unix time.
    #[serde(default)]
    pub updated_at_ms: u64,
    /// The latest commands of operators, oldest first.
    #[serde(default)]
    pub actions: Vec<Action>,
    /// The version that undid the change. Set by the caller that commits it.
    #[serde(default)]
    pub reverted_in: Option<u64>,
    /// Why the version that would undo the change is refused. Set by the caller that tries to
    /// commit it. An operator may then keep the change.
    #[serde(default)]
    pub revert_error: Option<String>,
    /// The newest version that overtook the change, by the number of stages that had started.
    #[serde(default)]
    pub overtaken_by: BTreeMap<usize, u64>,
    /// The changed fields that no stage has exercised yet.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub unexercised: Vec<Field>,
    /// What got worse after it had completed.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub late_harm: Option<LateHarm>,
    #[serde(default)]
    pub(crate) progress: Progress,
}

/// Harm that arrived after the last stage.
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
#[serde(default)]
pub struct LateHarm {
    /// When it was found, in Unix time.
    pub at_ms: u64,
    /// What got worse.
    pub reason: String,
    /// Why the change stays; `None` if it is reverted.
    pub kept_because: Option<String>,
}

/// The part of the record that only the state machine reads.
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
#[serde(default)]
pub(crate) struct Progress {
    pub(crate) checkpoint: Checkpoint,
    /// When the state was entered, in the roll-out's own time. Only the leader knows that time, so
    /// a command leaves it for the next step to fill in.
    pub(crate) state_since_ms: Option<u64>,
    /// Whether every node runs the change.
    pub(crate) is_everywhere: bool,
    /// Whether the current stage was promoted before it started.
    pub(crate) is_promoted: bool,
    /// Set from when the last stage passes until the watch for late harm ends.
    pub(crate) is_watched: bool,
    /// The positions, among the changed series, of those whose traffic a passed stage has seen.
    #[serde(skip_serializing_if = "BTreeSet::is_empty")]
    pub(crate) exercised: BTreeSet<usize>,
    pub(crate) baseline: Baseline,
}

/// A committed config change.
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
#[serde(default)]
pub struct Change {
    /// The version that it created.
    pub version: u64,
    /// Its author.
    pub author: String,
    /// Its message.
    pub message: String,
    /// The time for confirming it once it runs everywhere.
    pub confirm_within_ms: Option<u64>,
    /// The virtual hosts that it affects; empty if it may affect any traffic. Only requests to
    /// these count towards the policy's minimum.
    pub hosts: BTreeSet<String>,
    /// The traffic that it can affect; `None` if that may be any.
    pub affected: Option<Vec<Affected>>,
    /// The services whose Settings it changes, each with the nodes on which they differ.
    #[serde(skip_serializing_if = "BTreeMap::is_empty")]
    pub settings: BTreeMap<String, Vec<NodeSet>>,
    /// Whether each request keeps its route, so that a route's lost traffic has another cause.
    pub keeps_routing: bool,
    /// The damage that its author intends.
    pub accepted: Vec<Accepted>,
    /// The late harm that it can cause.
    pub suspects: Suspects,
    /// Always written as `true`. Without it, a leader of 0.6 would only report such harm.
    pub reverts_late: bool,
}

impl Change {
    /// Whether the author intends to turn away clients of the listener.
    pub fn closes_listener(&self, name: &str) -> bool {
        self.scope().closes(&Series::Listener(name.to_owned()))
    }

    /// Whether the author intends requests to the cluster with this key to fail.
    pub fn empties_cluster(&self, key: &str) -> bool {
        let cluster = Series::of_cluster(key);
        let mut failing = self.accepted.iter().filter(|it| it.status >= Some(500));
        failing.any(|it| match (&it.was, &cluster) {
            (Series::Call { service, .. }, Series::Service(name)) => service == name,
            (was, _) => *was == cluster,
        })
    }

    pub(crate) fn services(&self) -> impl Iterator<Item = &str> {
        self.settings.keys().map(String::as_str)
    }

    pub(crate) fn scope(&self) -> Scope<'_> {
        Scope::new(
            self.affected.as_deref(),
            &self.accepted,
            &self.settings,
            self.keeps_routing,
        )
    }
}

/// The progress or result of a roll-out.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum State {
    /// The leader measures the nodes of the next stage before they get the change.
    Preparing,
    /// A stage is being judged.
    Baking,
    /// It goes no further without an operator, but a stage that fails is still reverted.
    Paused,
    /// All nodes run the change, which is reverted unless it is confirmed in time.
    AwaitingConfirmation,
    /// The change stays.
    Completed,
    /// The change is undone automatically.
    Reverted,
    /// The change is undone by an operator.
    Aborted,
}

impl State {
    /// The name, as in JSON.
    pub fn as_str(self) -> &'static str {
        match self {
            Self::Preparing => "preparing",
            Self::Baking => "baking",
            Self::Paused => "paused",
            Self::AwaitingConfirmation => "awaiting_confirmation",
            Self::Completed => "completed",
            Self::Reverted => "reverted",
            Self::Aborted => "aborted",
        }
    }
}

/// A command that an operator gave.
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
#[serde(default)]
pub struct Action {
    /// When, in Unix time.
    pub at_ms: u64,
    /// The operator.
    pub author: String,
    /// Such as `pause` or `promote --all-now`.
    pub command: String,
}

/// The nodes that have been given the change. It only grows during a roll-out.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Audience {
    /// Every node, including those that join later.
    All,
    /// Only these.
    Nodes(BTreeSet<NodeName>),
}

impl Audience {
    /// Whether the node is among them.
    pub fn contains(&self, node: &NodeName) -> bool {
        match self {
            Self::All => true,
            Self::Nodes(nodes) => nodes.contains(node),
        }
    }
}

impl Rollout {
    /// A roll-out that no node runs yet. The leader's first steps plan its stages.
    pub fn staged(change: Change, policy: Policy, unix_ms: u64) -> Self {
        Self {
            change,
            state: State::Preparing,
            policy,
            stages: Vec::new(),
            stage: 0,
            reason: String::new(),
            started_at_ms: unix_ms,
            updated_at_ms: unix_ms,
            actions: Vec::new(),
            reverted_in: None,
            revert_error: None,
            overtaken_by: BTreeMap::new(),
            unexercised: Vec::new(),
            late_harm: None,
            progress: Progress {
                checkpoint: Checkpoint {
                    elapsed_ms: 0,
                    unix_ms,
                },
                state_since_ms: Some(0),
                ..Progress::default()
            },
        }
    }

    /// A change that all nodes run at once, and that only awaits confirmation.
    pub fn unstaged(change: Change, unix_ms: u64) -> Self {
        let mut rollout = Self::staged(change, Policy::default(), unix_ms);
        rollout.finish_stages();
        rollout.progress.state_since_ms = Some(0);
        rollout
    }

    /// Whether it has not ended.
    pub fn is_active(&self) -> bool {
        self.state != State::Completed && !self.is_undone()
    }

    /// Whether it ended with the decision to undo the change.
    pub fn is_undone(&self) -> bool {
        matches!(self.state, State::Reverted | State::Aborted)
    }

    /// Whether every node has been given the change.
    pub fn is_everywhere(&self) -> bool {
        self.progress.is_everywhere
    }

    /// Whether the node has been given the change.
    pub fn runs(&self, node: &NodeName) -> bool {
        self.is_everywhere() || self.staged_nodes().any(|staged| staged == node)
    }

    /// The nodes that have been given the change.
    pub fn audience(&self) -> Audience {
        match self.is_everywhere() {
            true => Audience::All,
            false => Audience::Nodes(self.staged_nodes().cloned().collect()),
        }
    }

    /// The services whose new Settings a staged node gives to only one instance. The others follow
    /// when the next stage starts, so neither a pause nor a pending revert releases them.
    pub fn canaries(&self) -> BTreeSet<&str> {
        if self.is_everywhere() {
            return BTreeSet::new();
        }
        let started = self
            .stages
            .iter()
            .filter(|it| it.state != StageState::Pending);
        let judged = started.rev().skip(1);
        let is_untried = |service: &&str| !judged.clone().any(|it| it.tries.contains(*service));
        self.change.services().filter(is_untried).collect()
    }

    /// Whether the next step looks at the nodes.
    pub fn needs_reports(&self) -> bool {
        matches!(self.state, State::Preparing | State::Baking | State::Paused)
    }

    /// The approximate time left for confirming, if the roll-out awaits that.
    pub fn confirm_remaining(&self, unix_ms: u64) -> Option<Duration> {
        let within_ms = self.change.confirm_within_ms?;
        let waited_ms = self.time_in_state(self.estimate_elapsed(unix_ms));
        let remaining = Duration::from_millis(within_ms.saturating_sub(waited_ms));
        (self.state == State::AwaitingConfirmation).then_some(remaining)
    }

    /// One line about its state, such as `version 7 is baking in stage 1 of 3 (one node: n2)`.
    pub fn summary(&self) -> String {
        if let Some(problem) = self.revert_problem() {
            return format!("version {} must be undone: {problem}", self.change.version);
        }
        let stage = match self.stages.get(self.stage) {
            Some(stage) => {
                let (number, count) = (self.stage + 1, self.stages.len());
                let nodes = match stage.is_all {
                    true => String::new(),
                    false => format!(": {}", names(&stage.nodes)),
                };
                format!("stage {number} of {count} ({}{nodes})", stage.name)
            }
            None => "its first stage".to_owned(),
        };
        let state = match self.state {
            State::Preparing => format!("is about to start {stage}"),
            State::Baking => format!("is baking in {stage}"),
            State::Paused => format!("is paused at {stage}"),
            State::AwaitingConfirmation => "runs on all nodes and awaits confirmation".to_owned(),
            State::Completed => "was rolled out to all nodes".to_owned(),
            State::Reverted if self.is_judged_bad() => format!("was reverted in {stage}"),
            State::Reverted => "was reverted".to_owned(),
            State::Aborted => "was undone".to_owned(),
        };
        let separator = if self.reason.is_empty() { "" } else { ": " };
        let (version, reason) = (self.change.version, &self.reason);
        format!("version {version} {state}{separator}{reason}")
    }

    /// While the revert is refused: why it is due, why it is refused, and the ways out.
    pub fn revert_problem(&self) -> Option<String> {
        let error = Plain(self.revert_error.as_ref()?);
        Some(format!(
            "{}, but the revert fails ({error}); remove the cause, or keep the version on all \
             nodes with `skein rollout promote --all-now`",
            self.reason
        ))
    }

    /// The names of the unexercised fields, once the stages are over or wait for an operator.
    pub fn not_judged(&self) -> Vec<String> {
        let is_result = self.is_held() || !(self.needs_reports() || self.is_undone());
        let fields = self.unexercised.iter().filter(|_| is_result);
        fields.map(|it| Plain(&it.name).to_string()).collect()
    }

    /// Whether the running stage would have passed, but waits for confirmation.
    pub(crate) fn is_held(&self) -> bool {
        let stage = self.stages.get(self.stage);
        self.state == State::Paused && stage.is_some_and(|it| !it.evidence.is_empty())
    }

    fn is_judged_bad(&self) -> bool {
        self.stage_state() == StageState::Failed
    }

    pub(crate) fn staged_nodes(&self) -> impl Iterator<Item = &NodeName> {
        let stages = self.stages.iter();
        let started = stages.filter(|stage| stage.state != StageState::Pending);
        started.flat_map(|stage| &stage.nodes)
    }

    pub(crate) fn stage_state(&self) -> StageState {
        let stage = self.stages.get(self.stage);
        stage.map_or(StageState::Pending, |stage| stage.state)
    }

    /// How often the leader stores the record while nothing important happens.
    pub(crate) fn write_interval_ms(&self) -> u64 {
        match (self.state, self.change.confirm_within_ms) {
            (State::Paused | State::AwaitingConfirmation, Some(within_ms)) => {
                (within_ms / 60).clamp(PROGRESS_INTERVAL_MS, PAUSED_INTERVAL_MS)
            }
            (State::Paused, None) => PAUSED_INTERVAL_MS,
            _ => PROGRESS_INTERVAL_MS,
        }
    }

    pub(crate) fn estimate_elapsed(&self, unix_ms: u64) -> u64 {
        let checkpoint = self.progress.checkpoint;
        checkpoint.estimate(unix_ms, self.write_interval_ms())
    }

    pub(crate) fn time_in_state(&self, elapsed_ms: u64) -> u64 {
        let since_ms = self.progress.state_since_ms;
        since_ms.map_or(0, |since_ms| elapsed_ms.saturating_sub(since_ms))
    }

    pub(crate) fn enter(&mut self, state: State, reason: String) {
        self.state = state;
        self.reason = reason;
        self.progress.state_since_ms = None;
        if self.is_undone() {
            self.progress.is_watched = false;
        }
        if !self.needs_reports() && !self.progress.is_watched {
            self.progress.baseline = Baseline::default();
        }
    }

    /// Ends the running stage as passed or promoted, and moves on.
    pub(crate) fn advance(&mut self, result: StageState) {
        self.close_stage(result);
        self.progress.is_promoted = false;
        if self.is_everywhere() {
            self.progress.is_watched = result == StageState::Passed && self.policy.watch_ms > 0;
            self.finish_stages();
        } else {
            self.stage += 1;
            self.enter(State::Preparing, String::new());
        }
    }

    pub(crate) fn finish_stages(&mut self) {
        self.progress.is_everywhere = true;
        match self.change.confirm_within_ms {
            Some(within_ms) => {
                let within = duration(within_ms);
                let reason = format!("it is reverted unless confirmed within {within}");
                self.enter(State::AwaitingConfirmation, reason);
            }
            None => self.enter(State::Completed, String::new()),
        }
    }

    /// Gives the running stage, if there is one, its result.
    pub(crate) fn close_stage(&mut self, result: StageState) {
        let stage = self.stages.get_mut(self.stage);
        if let Some(stage) = stage.filter(|stage| stage.state == StageState::Running) {
            stage.state = result;
        }
    }

    /// Ends the roll-out without a verdict on its stage.
    pub(crate) fn stop(&mut self, state: State, reason: String) {
        self.close_stage(StageState::Stopped);
        self.enter(state, reason);
    }
}
