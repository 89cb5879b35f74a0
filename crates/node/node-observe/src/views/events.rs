//! The `events` view: what the nodes have observed, and the versions and roll-outs in the store.

use mesh_report::event::{Event, EventKind, Observation, timeline};
use mesh_report::report::ReportRequest;
use mesh_report::view::{
    EventRow, Events, Origin, ResourceChange, RolloutView, Severity, VersionSummary, ViewError,
};
use node_config::staging::record;
use node_mesh::reports::Fetched;
use rollout::StageState;

use crate::views::context::Context;
use crate::views::parameters::{Parameters, truncate};
use crate::views::{history, rollouts, snapshot};

const DEFAULT_LIMIT: usize = 200;
/// The most versions on the timeline. The history has the older ones.
pub(super) const VERSIONS_MAX: usize = 100;
/// The most resources that the event of a version names.
const RESOURCES_MAX: usize = 3;

pub(super) fn request() -> ReportRequest {
    ReportRequest {
        events: true,
        ..ReportRequest::default()
    }
}

pub(super) fn build(
    context: &Context,
    fetched: &Fetched,
    parameters: &Parameters,
) -> Result<Events, ViewError> {
    let stored = stored_events(context);
    merge(context, &stored, fetched, parameters, |_| true)
}

/// A search covers each resource of a version whose key `may_read` accepts.
pub(super) fn merge(
    context: &Context,
    stored: &[Event],
    fetched: &Fetched,
    parameters: &Parameters,
    may_read: impl Fn(&[u8]) -> bool,
) -> Result<Events, ViewError> {
    let kind = parameters.choice("kind", &EventKind::ALL.map(|kind| (kind.as_str(), kind)))?;
    let since_ms = parameters.number("since_ms")?.unwrap_or(0);
    let (node, search) = (parameters.text("node"), parameters.search());

    let stored = stored.iter().map(|event| Observation { node: None, event });
    let reported = fetched.reports.iter().flat_map(|(name, report)| {
        let node = Some(name.as_str());
        (report.events.iter()).map(move |event| Observation { node, event })
    });
    let observations = stored.chain(reported);
    let observations = observations.filter(|it| kind.is_none_or(|kind| it.event.kind == kind));
    let mut events = timeline(observations.collect());
    let is_found = |row: &EventRow| {
        // The row of a version comes from the store, and its message names only a few resources.
        let is_version = row.kind == EventKind::Config.as_str() && row.nodes.is_empty();
        let version = row.version.filter(|_| is_version);
        search.matches(&format!("{} {}", row.subject, row.message))
            || version.is_some_and(|number| {
                let changes = history::all_changes(context, number, &may_read);
                changes.iter().any(|it| search.matches(&describe(it)))
            })
    };
    events.retain(|row| {
        row.time_ms >= since_ms
            && node.is_none_or(|node| row.subject == node || row.nodes.iter().any(|it| it == node))
            && (search.is_empty() || is_found(row))
    });
    let entries: usize = fetched.reports.values().map(|it| it.events.len()).sum();
    Ok(Events {
        origin: Origin {
            refresh_ms: snapshot::lifetime(entries).as_millis() as u64,
            ..context.origin_of(fetched)
        },
        omitted: truncate(&mut events, parameters.limit(DEFAULT_LIMIT)?),
        events,
    })
}

/// The events that outlive restarts, because they are derived from the store.
fn stored_events(context: &Context) -> Vec<Event> {
    let versions = history::newest(context, VERSIONS_MAX);
    let mut events: Vec<Event> = versions.iter().map(version_event).collect();
    let all = rollouts::build(context);
    events.extend(all.current.iter().chain(&all.finished).flat_map(decisions));
    for rollout in context.image.iter().flat_map(record::all) {
        if let (Some(harm), Some(message)) = (&rollout.late_harm, rollout.late_warning()) {
            let event = rollout_event(rollout.change.version, message);
            events.push(event.with_severity(Severity::Warning).at(harm.at_ms));
        }
        let stages = rollout.stages.iter();
        for stage in stages.filter(|it| it.state != StageState::Pending) {
            let message = format!("entered the stage `{}`", stage.name);
            let event = rollout_event(rollout.change.version, message);
            events.extend(stage.started_at_ms.map(|time_ms| event.at(time_ms)));
        }
    }
    events
}

pub(super) fn version_event(version: &VersionSummary) -> Event {
    let changes = version.changes.iter().take(RESOURCES_MAX);
    let mut parts: Vec<String> = changes.map(describe).collect();
    if version.change_count > parts.len() {
        parts.push(format!("{} more", version.change_count - parts.len()));
    }
    let mut message = match parts.is_empty() {
        true => "changed nothing".to_owned(),
        false => parts.join(", "),
    };
    let details = [
        (", by ", &version.author),
        ("; ", &version.note),
        (": ", &version.message),
    ];
    for (separator, text) in details.into_iter().filter(|it| !it.1.is_empty()) {
        message.extend([separator, text]);
    }
    let subject = format!("version {}", version.version);
    let event = Event::new(EventKind::Config, subject, message);
    event.with_version(version.version).at(version.time_ms)
}

fn describe(change: &ResourceChange) -> String {
    format!("{} {}", change.action, change.resource)
}

/// What operators did to a roll-out, and how it ended.
pub(super) fn decisions(rollout: &RolloutView) -> impl Iterator<Item = Event> + '_ {
    let actions = rollout.actions.iter().map(|action| {
        let message = format!("{} ran `{}`", action.author, action.command);
        rollout_event(rollout.version, message).at(action.time_ms)
    });
    let end = rollout.ended_ms.map(|time_ms| {
        let severity = match rollout.state.as_str() {
            "completed" => Severity::Info,
            "reverted" => Severity::Error,
            _ => Severity::Warning,
        };
        let message = match rollout.reason.as_str() {
            "" => rollout.state.clone(),
            reason => format!("{}: {reason}", rollout.state),
        };
        let event = rollout_event(rollout.version, message);
        event.with_severity(severity).at(time_ms)
    });
    actions.chain(end)
}

fn rollout_event(version: u64, message: String) -> Event {
    Event::new(EventKind::Rollout, format!("version {version}"), message).with_version(version)
}
