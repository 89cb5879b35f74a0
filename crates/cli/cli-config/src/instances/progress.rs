//! Decides from successive views whether the instances of one Service work with a change.

use std::collections::BTreeSet;

use mesh_report::view::{
    InstanceHealth, Instances, ProbeRow, ServiceInstances, SettingsRow, SettingsState,
};

/// The most instances that one message names.
const NAMED_MAX: usize = 5;

/// What a change alters for the instances of a Service.
#[derive(Debug, Clone, Copy, Default)]
pub(super) struct Scope {
    pub(super) settings: bool,
    /// The change has a Secret that the Settings use.
    pub(super) secret: bool,
    pub(super) probe: bool,
}

/// What one view shows, with the cause.
#[derive(Debug, PartialEq, Eq)]
pub(super) enum Verdict {
    Done,
    Waiting(String),
    /// An instance that was trying the version is no longer reported.
    Absent(String),
    Failed(String),
    /// Waiting would not deliver the rest. The text includes the remedy.
    Incomplete(String),
}

/// What the views so far have shown.
#[derive(Default)]
pub(super) struct Progress {
    pub(super) scope: Scope,
    /// The instances that were trying the version when they were last seen.
    trying: BTreeSet<String>,
    pub(super) warnings: BTreeSet<String>,
    /// How many of `all` instances are current.
    pub(super) current: usize,
    pub(super) all: usize,
    /// The Service has no Settings any more, so an instance is current once it works without them.
    pub(super) is_deleted: bool,
}

impl Progress {
    pub(super) fn new(scope: Scope) -> Self {
        Self {
            scope,
            ..Self::default()
        }
    }

    pub(super) fn observe(&mut self, view: &Instances, live_nodes: &[String]) -> Verdict {
        use SettingsState::{
            AwaitsStart, Failed, Incomplete, Restarting, Unhealthy, Unknown, Waiting,
        };
        let Some(service) = view.services.first() else {
            return Verdict::Done;
        };
        let rows = self.select_rows(service);
        let rows = rows.as_slice();
        self.record(rows);
        if let Some(cause) = list(rows, &[Failed]) {
            return Verdict::Failed(cause);
        }
        // After such an exit, no further instance restarts.
        let is_stopped = rows.iter().any(|it| state(it) == Waiting);
        if let Some(cause) = rows.iter().find_map(SettingsRow::exit_warning)
            && is_stopped
        {
            return Verdict::Failed(cause);
        }
        let hosts = |node: &String| service.instances.iter().any(|it| it.node == *node);
        let mut missing = view.origin.missing.iter();
        if let Some(it) = missing.find(|it| live_nodes.contains(&it.node) || hosts(&it.node)) {
            return Verdict::Waiting(format!("{} {}", it.node, it.reason));
        }
        let present = BTreeSet::from_iter(rows.iter().map(SettingsRow::name));
        if let Some(name) = self.trying.difference(&present).next() {
            return Verdict::Absent(format!("{name} vanished while it tried the settings"));
        }
        if let Some(cause) = list(rows, &[Restarting, Waiting, Unknown, Unhealthy]) {
            return Verdict::Waiting(match service.probes.iter().find_map(ProbeRow::failure) {
                Some(failure) => format!("{cause}, and {failure}"),
                None => cause,
            });
        }
        if let Some(cause) = list(rows, &[Incomplete]) {
            return Verdict::Incomplete(format!("{cause}; deliver these values as files"));
        }
        if let Some(cause) = list(rows, &[AwaitsStart]) {
            let remedy = "use `skein restart`, or restart a container with its engine";
            return Verdict::Incomplete(format!("{cause}; {remedy}"));
        }
        match self.scope.probe {
            true => judge_probes(service),
            false => Verdict::Done,
        }
    }

    /// After a deletion, an instance leaves the rows of the Settings as soon as it starts without
    /// them. The rest of its restart shows only among the holders.
    fn select_rows(&mut self, service: &ServiceInstances) -> Vec<SettingsRow> {
        if !self.scope.settings {
            return Vec::new();
        }
        let settings = service.settings.as_ref();
        self.is_deleted = settings.is_none_or(|it| it.version.is_none());
        let mut rows = settings.map(|it| it.instances.clone()).unwrap_or_default();
        if self.is_deleted {
            let holders = service.holders.iter().flatten();
            rows.extend(holders.filter(|it| has_no_version(it)).cloned());
        }
        rows
    }

    fn record(&mut self, rows: &[SettingsRow]) {
        let current = rows.iter().filter(|it| state(it) == SettingsState::Current);
        (self.current, self.all) = (current.count(), rows.len());
        for row in rows {
            if state(row) == SettingsState::Restarting {
                self.trying.insert(row.name());
            } else {
                self.trying.remove(&row.name());
            }
            if state(row) != SettingsState::Waiting {
                self.warnings.extend(row.kill_warning());
                self.warnings.extend(row.exit_warning());
            }
        }
    }
}

/// An instance keeps its health from the previous probe, so the new one must have passed too.
fn judge_probes(service: &ServiceInstances) -> Verdict {
    let mut verdict = Verdict::Done;
    // This is all that is known about an instance whose node has not reported its probes.
    if let Some(it) = service
        .instances
        .iter()
        .find(|it| it.state == InstanceHealth::Unhealthy)
    {
        verdict = Verdict::Waiting(format!("{} on {} is unhealthy", it.address, it.node));
    }
    for row in &service.probes {
        let ProbeRow { node, report } = row;
        // One that is not registered may still be starting.
        let is_registered = || service.instances.iter().any(|it| it.id == report.instance);
        verdict = Verdict::Waiting(match row.failure() {
            Some(cause) if !report.is_healthy && is_registered() => return Verdict::Failed(cause),
            Some(cause) => cause,
            None if report.has_passed && report.is_healthy => continue,
            None => format!("{} on {node} has yet to pass its probe", report.address),
        });
    }
    verdict
}

fn has_no_version(row: &SettingsRow) -> bool {
    let report = &row.report;
    report.running.is_none() && report.offered.is_none() && report.wanted.is_none()
}

/// How far the instance is with the version in its node's config.
fn state(row: &SettingsRow) -> SettingsState {
    match row.report.state {
        _ if row.report.offered != row.report.wanted => SettingsState::Waiting,
        state => state,
    }
}

/// Describes the instances in these states, in that order; `None` if there are none.
fn list(rows: &[SettingsRow], states: &[SettingsState]) -> Option<String> {
    let found = states
        .iter()
        .flat_map(|wanted| rows.iter().filter(move |it| state(it) == *wanted));
    let named = Vec::from_iter(found.take(NAMED_MAX).map(describe));
    (!named.is_empty()).then(|| named.join(", "))
}

fn describe(row: &SettingsRow) -> String {
    row.describe(match state(row) {
        SettingsState::Failed => "failed",
        SettingsState::Restarting => "is still trying the settings",
        SettingsState::Unhealthy => "is unhealthy",
        SettingsState::Incomplete => "lacks some of the settings",
        SettingsState::AwaitsStart => "takes the settings only at its next start",
        _ => "is still waiting",
    })
}

#[cfg(test)]
mod tests {
    use SettingsState::{AwaitsStart, Current, Failed, Restarting, Unknown, Waiting};
    use mesh_report::view::{InstanceSettings, ServiceSettings};
    use proptest::prelude::*;

    use super::*;

    const SCOPE: Scope = Scope {
        settings: true,
        secret: false,
        probe: false,
    };

    fn instance(state: SettingsState) -> InstanceSettings {
        InstanceSettings {
            state,
            offered: Some("new".into()),
            wanted: Some("new".into()),
            is_healthy: true,
            ..InstanceSettings::default()
        }
    }

    fn observe(progress: &mut Progress, reports: &[InstanceSettings]) -> Verdict {
        let settings = ServiceSettings {
            version: Some("new".into()),
            instances: reports
                .iter()
                .filter_map(|it| SettingsRow::new("n1", it))
                .collect(),
            ..ServiceSettings::default()
        };
        let mut view = Instances::default();
        view.services.push(ServiceInstances {
            settings: Some(settings),
            ..ServiceInstances::default()
        });
        progress.observe(&view, &[])
    }

    #[test]
    fn an_instance_that_vanishes_during_its_trial_is_no_success() {
        let mut progress = Progress::new(SCOPE);
        observe(&mut progress, &[instance(Restarting)]);
        assert!(matches!(observe(&mut progress, &[]), Verdict::Absent(_)));
        assert_eq!(observe(&mut progress, &[instance(Current)]), Verdict::Done);
    }

    #[test]
    fn a_deletion_is_awaited_until_the_instances_work_without_settings() {
        let mut progress = Progress::new(SCOPE);
        for (state, is_healthy, is_done) in [
            (Restarting, true, false),
            (Current, false, false),
            (Current, true, true),
        ] {
            let report = InstanceSettings {
                state,
                is_healthy,
                ..InstanceSettings::default()
            };
            let mut view = Instances::default();
            view.services.push(ServiceInstances {
                holders: Some(vec![SettingsRow::of_holder("n1", &report)]),
                ..ServiceInstances::default()
            });
            assert_eq!(progress.observe(&view, &[]) == Verdict::Done, is_done);
            assert_eq!((progress.current, progress.all), (usize::from(is_done), 1));
            assert!(progress.is_deleted);
        }
    }

    #[test]
    fn a_hold_is_named_beside_the_instance_that_restarts() {
        let mut held = instance(Waiting);
        held.reason = Some("the last healthy".into());
        let verdict = observe(&mut Progress::new(SCOPE), &[instance(Restarting), held]);
        assert!(matches!(verdict, Verdict::Waiting(it) if it.contains("the last healthy")));
    }

    proptest! {
        #[test]
        fn only_a_complete_and_healthy_instance_ends_the_wait(
            state in prop::sample::select(vec![Current, Waiting, Restarting, AwaitsStart, Failed, Unknown]),
            (is_healthy, is_behind, lacks, was_killed) in any::<(bool, bool, bool, bool)>(),
        ) {
            let report = InstanceSettings {
                is_healthy,
                was_killed,
                offered: Some(if is_behind { "old" } else { "new" }.to_owned()),
                undelivered: Vec::from_iter(lacks.then(|| "A".to_owned())),
                ..instance(state)
            };
            let mut progress = Progress::new(SCOPE);
            let is_done = observe(&mut progress, &[instance(Current), report]) == Verdict::Done;
            prop_assert_eq!(is_done, state == Current && is_healthy && !is_behind && !lacks);
            prop_assert!(!is_done || progress.warnings.len() == usize::from(was_killed));
        }
    }
}
