//! `skein.change.v1.Rollouts`: reports roll-outs, and applies the commands of operators.

use std::time::SystemTime;

use control_api::change::rollouts_server::Rollouts;
use control_api::change::{self as pb, RolloutState, SteerAction};
use model::{ConfigRevision, NodeName};
use node_config::history::{self, Access, Author, Undo};
use node_config::staging::gate;
use node_config::staging::record::{self, Current};
use node_trust::records::Records;
use rollout::{Command, Reference, Rollout, Stage, StageState, State};
use store_api::verdict::Proposed;
use store_mvcc::Image;
use store_server::{StoreServer, caller_of};
use tonic::{Request, Response, Status};

use crate::status::handle::StatusHandle;

/// How often a command is tried while the leader updates the record.
const ATTEMPTS_MAX: usize = 10;

/// Serves roll-outs from one server's store.
#[derive(Clone)]
pub struct RolloutService {
    pub server: StoreServer,
    pub records: Records,
    pub status: StatusHandle,
}

impl Rollouts for RolloutService {
    async fn status(
        &self,
        request: Request<pb::StatusRequest>,
    ) -> Result<Response<pb::StatusResponse>, Status> {
        let image = self.records.local_image();
        let access = Access::new(&image, &caller_of(&request));
        access.check_reader()?;
        let pb::StatusRequest { version, limit } = request.into_inner();
        let seen = |rollout| view(&access, rollout);
        let all = || record::all(&image).filter_map(seen);
        let rollouts = match (version, limit) {
            (0, 0) => all().collect(),
            (0, limit) => all().take(limit as usize).collect(),
            (version, _) => Vec::from_iter(record::find(&image, version).and_then(seen)),
        };
        Ok(Response::new(pb::StatusResponse {
            rollouts: rollouts.iter().map(|it| self.describe(it)).collect(),
            config_revision: image.config_revision().0,
        }))
    }

    async fn steer(
        &self,
        request: Request<pb::SteerRequest>,
    ) -> Result<Response<pb::SteerResponse>, Status> {
        let deadline = self.server.leader_deadline(request.metadata());
        let (caller, steer) = (caller_of(&request), request.get_ref());
        let author = Author::of(request.extensions(), &steer.claimed_author);
        let command = command(steer.action()).map_err(|it| Proposed::No.mark(it))?;
        let mut version = steer.version;
        for _ in 0..ATTEMPTS_MAX {
            let image = self.server.linearizable_image(deadline).await;
            let image = image.map_err(|it| Proposed::No.mark(it))?;
            let access = Access::new(&image, &caller);
            let decision = access.check_writer().and_then(|()| {
                let current = active(&image, &access, version)?;
                authorize(&image, &access, &current, command)?;
                Ok((apply(&current, command, &author, &access)?, current))
            });
            let (mut next, current) = decision.map_err(|it| Proposed::No.mark(it))?;
            // A further attempt must not steer the next roll-out.
            version = current.version().0;
            let is_done = if next.is_undone() {
                let undo = Undo {
                    version: current.version(),
                    author: author.clone(),
                    reason: next.reason.clone(),
                    expect: current.unchanged(),
                };
                let undone = history::abort(&self.server, &image, &caller, undo, deadline).await?;
                next.reverted_in = undone.map(|revision| revision.0);
                undone.is_some()
            } else {
                let change = record::store(current.unchanged(), &image, &next);
                self.records.commit(change).await?
            };
            if is_done {
                let (action, summary) = (action_name(steer.action()), next.summary());
                tracing::info!(version, action, %author, summary, "an operator steered a roll-out");
                let rollout = view(&access, next).map(|it| self.describe(&it));
                return Ok(Response::new(pb::SteerResponse { rollout }));
            }
        }
        Err(Proposed::No.mark(Status::aborted(
            "skein: the roll-out is being changed concurrently; nothing was changed, try again",
        )))
    }
}

impl RolloutService {
    fn describe(&self, rollout: &Rollout) -> pb::Rollout {
        let is_finished = record::is_finished(rollout);
        let now = record::unix_ms(SystemTime::now());
        let remaining = rollout.confirm_remaining(now).unwrap_or_default();
        let mut waiting_nodes = Vec::new();
        if !is_finished && !rollout.is_everywhere() {
            let names = self
                .status
                .mesh_status()
                .nodes
                .into_iter()
                .map(|it| it.name);
            let is_waiting = |name: &String| name.parse().is_ok_and(|name| !rollout.runs(&name));
            waiting_nodes.extend(names.filter(is_waiting));
        }
        let (remarks, not_judged) = (remarks(rollout, now), rollout.not_judged());
        pb::Rollout {
            version: rollout.change.version,
            state: state(rollout).into(),
            author: rollout.change.author.clone(),
            message: rollout.change.message.clone(),
            started_ms: rollout.started_at_ms,
            finished_ms: if is_finished {
                rollout.updated_at_ms
            } else {
                0
            },
            stages: rollout.stages.iter().map(stage).collect(),
            reason: reason(&remarks, &not_judged),
            remarks: Some(remarks),
            not_judged,
            waiting_nodes,
            confirm_remaining_ms: u64::try_from(remaining.as_millis()).unwrap_or(u64::MAX),
            undone_by: rollout.reverted_in.unwrap_or(0),
        }
    }
}

/// Both as one sentence, which the commands of 0.6 split again.
fn reason(remarks: &str, not_judged: &[String]) -> String {
    match (remarks, not_judged) {
        (_, []) => remarks.to_owned(),
        ("", _) => format!("not judged: {}", not_judged.join(", ")),
        _ => format!("{remarks}; not judged: {}", not_judged.join(", ")),
    }
}

fn remarks(rollout: &Rollout, now_ms: u64) -> String {
    let own = (rollout.revert_problem()).unwrap_or_else(|| rollout.reason.clone());
    let watch = rollout.watched_until_ms(now_ms).map(|until_ms| {
        let minutes = until_ms.saturating_sub(now_ms).div_ceil(60_000);
        format!("it is watched for late harm for up to {minutes}m")
    });
    let parts = [Some(own), rollout.late_warning(), watch];
    Vec::from_iter(parts.into_iter().flatten().filter(|it| !it.is_empty())).join("; ")
}

fn command(action: SteerAction) -> Result<Command, Status> {
    Ok(match action {
        SteerAction::Unspecified => {
            return Err(Status::invalid_argument(
                "skein: the action is missing or unknown",
            ));
        }
        SteerAction::Promote => Command::Promote,
        SteerAction::PromoteAll => Command::PromoteAll,
        SteerAction::Pause => Command::Pause,
        SteerAction::Resume => Command::Resume,
        SteerAction::Abort => Command::Abort,
        SteerAction::Confirm => Command::Confirm,
    })
}

fn action_name(action: SteerAction) -> String {
    let name = action.as_str_name().trim_start_matches("STEER_ACTION_");
    name.to_lowercase()
}

/// What the caller sees of `rollout`; `None` if it changes nothing that the caller may read.
fn view(access: &Access<'_>, mut rollout: Rollout) -> Option<Rollout> {
    if access.reads_all() {
        return Some(rollout);
    }
    let keys = access.keys_of(ConfigRevision(rollout.change.version));
    let readable = keys.iter().filter(|key| access.may_read(key)).count();
    if readable < keys.len() {
        rollout.change.message.clear();
    }
    let stages = rollout.stages.iter_mut();
    let texts = stages.flat_map(|stage| [&mut stage.note, &mut stage.evidence]);
    let harm = rollout.late_harm.iter_mut();
    let harm = harm.flat_map(|it| it.kept_because.iter_mut().chain([&mut it.reason]));
    for text in texts
        .chain(harm)
        .chain(rollout.unexercised.iter_mut().map(|it| &mut it.name))
        .chain([&mut rollout.reason])
        .chain(&mut rollout.revert_error)
    {
        *text = access.redact(text);
    }
    (readable > 0).then_some(rollout)
}

fn authorize(
    image: &Image,
    access: &Access<'_>,
    current: &Current,
    command: Command,
) -> Result<(), Status> {
    access.check_steer(current.version())?;
    // Confirming a version whose revert fails sends it to all nodes.
    let skips_verdict = matches!(command, Command::Promote | Command::PromoteAll)
        || (command == Command::Confirm && current.rollout.revert_error.is_some());
    if skips_verdict && (current.rollout.policy.stage_by_default || gate::stages_by_default(image))
    {
        access.check_all("skipping a stage under the RolloutPolicy's stage_by_default")?;
    }
    Ok(())
}

/// The active roll-out, which must be that of `version` unless that is 0.
fn active(image: &Image, access: &Access<'_>, version: u64) -> Result<Current, Status> {
    let current = record::current(image).filter(|it| version == 0 || it.version().0 == version);
    current.ok_or_else(|| {
        // An operator who is too late needs to know how it ended.
        let text = match version {
            0 => match record::all(image).find_map(|it| view(access, it)) {
                Some(last) => format!("no roll-out is active; the last one: {}", last.summary()),
                None => "no roll-out is active, and no change awaits confirmation".to_owned(),
            },
            _ => match record::find(image, version).and_then(|it| view(access, it)) {
                Some(ended) => format!("that roll-out has finished: {}", ended.summary()),
                None => format!("version {version} is not being rolled out"),
            },
        };
        Status::not_found(format!("skein: {text}"))
    })
}

fn apply(
    current: &Current,
    command: Command,
    author: &Author,
    access: &Access<'_>,
) -> Result<Rollout, Status> {
    let now = record::unix_ms(SystemTime::now());
    let next = current.rollout.command(command, &author.to_string(), now);
    next.map_err(|error| {
        let text = access.redact(&error.to_string());
        Status::failed_precondition(format!("skein: {text}"))
    })
}

fn state(rollout: &Rollout) -> RolloutState {
    match rollout.state {
        // It needs an operator, so clients must stop waiting.
        _ if rollout.revert_error.is_some() => RolloutState::Paused,
        State::Preparing | State::Baking => RolloutState::Running,
        State::Paused => RolloutState::Paused,
        State::AwaitingConfirmation => RolloutState::AwaitingConfirmation,
        State::Completed => RolloutState::Completed,
        // A client that sees the end may write again at once.
        State::Reverted | State::Aborted if !record::is_finished(rollout) => RolloutState::Running,
        State::Reverted => RolloutState::Reverted,
        State::Aborted => RolloutState::Aborted,
    }
}

fn stage(stage: &Stage) -> pb::Stage {
    let state = match stage.state {
        StageState::Pending => pb::StageState::Unspecified,
        StageState::Running => pb::StageState::Running,
        StageState::Passed => pb::StageState::Passed,
        StageState::Promoted => pb::StageState::Promoted,
        StageState::Failed => pb::StageState::Failed,
        StageState::Stopped => pb::StageState::Stopped,
    };
    pb::Stage {
        name: stage.name.clone(),
        nodes: stage.nodes.iter().map(NodeName::to_string).collect(),
        state: state.into(),
        detail: detail(stage),
    }
}

/// The progress and figures of a stage, on one line.
fn detail(stage: &Stage) -> String {
    let is_running = stage.state == StageState::Running;
    let mut parts = Vec::new();
    if is_running && stage.applied < stage.nodes.len() {
        parts.push(format!(
            "applied on {} of {} nodes",
            stage.applied,
            stage.nodes.len()
        ));
    } else if is_running {
        let [baked, bake] = [stage.baked_ms, stage.bake_ms].map(|ms| ms.div_ceil(1000));
        parts.push(format!("baked {}s of {bake}s", baked.min(bake)));
    }
    if stage.applied > 0 || stage.figures.requests > 0 {
        parts.push(stage.figures.to_string());
    }
    if stage.compared_with != Reference::None {
        parts.push(format!("{}: {}", stage.compared_with, stage.reference));
    }
    let remarks = [&stage.note, &stage.evidence].into_iter();
    parts.extend(remarks.filter(|it| !it.is_empty()).cloned());
    parts.join("; ")
}

#[cfg(test)]
mod tests {
    #[test]
    fn the_commands_of_0_6_can_split_the_reason() {
        for remarks in ["", "it failed; it is watched"] {
            for fields in [vec![], vec!["a b".to_owned(), "c d".to_owned()]] {
                let split = model::reason::split_not_judged(&super::reason(remarks, &fields));
                assert_eq!(split, (remarks.to_owned(), fields));
            }
        }
    }
}
