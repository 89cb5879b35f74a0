//! Decides from successive views which instance restarts next, and when to stop.

use std::collections::BTreeMap;

use mesh_report::view::{Instances, MissingNode, SettingsRow, SettingsState};
use serde::Serialize;

/// The instances that ran when the command started.
pub(super) struct Sequence {
    /// In the order of their restarts.
    pub(super) instances: Vec<Instance>,
    /// The instances and nodes that take no request, each with the cause.
    pub(super) skipped: Vec<String>,
    retries: bool,
}

/// An instance that can be restarted.
#[derive(Serialize)]
pub(super) struct Instance {
    node: String,
    id: String,
    pub(super) state: State,
    /// Its name, its state and the cause.
    pub(super) message: String,
    was_killed: bool,
    #[serde(skip)]
    pub(super) before: SettingsRow,
    #[serde(skip)]
    warnings: Vec<String>,
    #[serde(skip)]
    is_judged: bool,
}

/// How far the restart of an instance is.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize)]
#[serde(rename_all = "snake_case")]
pub(super) enum State {
    /// Its holder has not taken a request.
    Pending,
    Restarting,
    Restarted,
    /// It was unhealthy before too, so it is no evidence against restarting the others.
    Unhealthy,
    Failed,
    Vanished,
    /// Its node does not respond.
    Unknown,
}

impl Sequence {
    pub(super) fn new(view: &Instances, retries: bool) -> Self {
        let mut rows = Vec::from_iter(running(view).filter(|it| it.report.restarts.is_some()));
        rows.sort_by_key(|it| (it.report.is_healthy, !has_failed(it)));
        let instances = rows.into_iter().map(|row| Instance {
            node: row.node.clone(),
            id: row.report.id.clone(),
            state: State::Pending,
            message: row.describe("waits to restart"),
            was_killed: false,
            before: row.clone(),
            warnings: Vec::new(),
            is_judged: false,
        });
        Self {
            instances: instances.collect(),
            skipped: skipped(view),
            retries,
        }
    }

    /// Judges finished instances again too, because a release may crash late.
    pub(super) fn observe(&mut self, view: &Instances) {
        for instance in &mut self.instances {
            let row =
                holders(view).find(|it| it.node == instance.node && it.report.id == instance.id);
            let missing = view
                .origin
                .missing
                .iter()
                .find(|it| it.node == instance.node);
            (instance.state, instance.message) = match (row, missing) {
                (Some(row), _) => judge(&instance.before, row, self.retries),
                (None, Some(it)) => (State::Unknown, format!("{} {}", it.node, it.reason)),
                (None, None) => (
                    State::Vanished,
                    format!("{} has vanished", instance.before.name()),
                ),
            };
            if let Some(row) = row.filter(|it| it.report.restarts > instance.before.report.restarts)
            {
                instance.was_killed = row.report.was_killed;
                instance.is_judged |= row.report.passed_traffic_check.is_some();
                instance.warnings = Vec::from_iter(row.kill_warning());
                let is_behind = has_failed(row) || row.report.state == SettingsState::Waiting;
                if is_behind && instance.state == State::Restarted {
                    let warning = row.describe("does not run the latest settings");
                    instance
                        .warnings
                        .push(format!("{warning}; fix them, or use --retry"));
                }
            }
        }
    }

    /// An instance that has failed, or else the first that has not finished, with its position.
    pub(super) fn current(&self) -> Option<(usize, &Instance)> {
        let all = || self.instances.iter().enumerate();
        let failed = all().find(|(_, it)| it.state == State::Failed);
        failed.or_else(|| {
            all().find(|(_, it)| !matches!(it.state, State::Restarted | State::Unhealthy))
        })
    }

    /// What fails the command without stopping the sequence.
    pub(super) fn problems(&self) -> Vec<String> {
        let unhealthy = self
            .instances
            .iter()
            .filter(|it| it.state == State::Unhealthy);
        unhealthy
            .map(|it| &it.message)
            .chain(&self.skipped)
            .cloned()
            .collect()
    }

    /// A warning for each instance that takes calls, and has passed without a verdict on them.
    pub(super) fn unjudged(&self) -> impl Iterator<Item = String> {
        let unjudged = self.instances.iter().filter(|it| {
            it.state == State::Restarted && it.before.report.listen.is_some() && !it.is_judged
        });
        unjudged.map(|it| {
            let cause = "its node has restarted, or a node is older than 0.7";
            format!(
                "the calls to {} were not checked: {cause}",
                it.before.name()
            )
        })
    }

    pub(super) fn warnings(&self) -> Vec<String> {
        self.instances
            .iter()
            .flat_map(|it| &it.warnings)
            .cloned()
            .collect()
    }
}

fn judge(before: &SettingsRow, row: &SettingsRow, retries: bool) -> (State, String) {
    let (old, now, name) = (&before.report, &row.report, row.name());
    let is_taken = now.restarts > old.restarts;
    let has_ended = is_taken && !now.is_restarting;
    let had_failed = has_failed(before) && old.offered == now.offered;
    if now.has_exited {
        return (State::Failed, row.describe("has exited"));
    }
    let stays_unhealthy = !old.is_healthy && !now.is_healthy;
    if has_failed(row) && !stays_unhealthy && (!had_failed || (retries && has_ended)) {
        return (State::Failed, row.describe("failed with its settings"));
    }
    if !is_taken {
        return (State::Pending, row.describe("waits to restart"));
    }
    // The instance keeps the release, but no other should get it.
    if let Some(warning) = row.exit_warning() {
        return (State::Failed, warning);
    }
    if let (Some(false), Some(cause)) = (now.passed_traffic_check, &now.restart_failure) {
        let remedy = "fix the cause, or restart with --skip-traffic-check";
        return (
            State::Failed,
            format!("{name} failed its traffic check ({cause}); {remedy}"),
        );
    }
    let has_result = has_ended || now.restart_failure != old.restart_failure;
    match &now.restart_failure {
        Some(cause) if has_result && !stays_unhealthy => {
            (State::Failed, format!("{name} failed to restart ({cause})"))
        }
        _ if !(has_ended || stays_unhealthy && now.restart_failure.is_some()) => {
            (State::Restarting, format!("{name} is restarting"))
        }
        _ if stays_unhealthy => (State::Unhealthy, format!("{name} is still unhealthy")),
        _ if !now.is_healthy => (State::Restarting, format!("{name} is unhealthy")),
        _ => (State::Restarted, format!("{name} has restarted")),
    }
}

fn skipped(view: &Instances) -> Vec<String> {
    let mut others: BTreeMap<(&String, &String), &String> = BTreeMap::new();
    for service in &view.services {
        let probes = service.probes.iter();
        others.extend(probes.map(|it| ((&it.node, &it.report.instance), &it.report.address)));
        others.extend(
            service
                .instances
                .iter()
                .map(|it| ((&it.node, &it.id), &it.address)),
        );
    }
    for row in holders(view) {
        if let Some(id) = &row.report.instance {
            others.remove(&(&row.node, id));
        }
    }
    let mut lines = Vec::new();
    // Only the node itself knows of its workers, and of instances whose registration has expired.
    for MissingNode { node, reason, .. } in &view.origin.missing {
        others.retain(|(other, _), _| *other != node);
        lines.push(format!(
            "no instance on {node} can be restarted: the node {reason}; repeat the command once it \
             is back, or else remove the node, or set the Service's `nodes` to exclude it"
        ));
    }
    for ((node, _), address) in others {
        let cause = "it is static or a container, or runs with --no-settings";
        lines.push(format!("{address} on {node} cannot be restarted: {cause}"));
    }
    for row in running(view).filter(|it| it.report.restarts.is_none()) {
        let cause = "it is a container, or its `skein run` or its node is older than 0.4";
        lines.push(format!("{} cannot be restarted: {cause}", row.name()));
    }
    lines
}

fn holders(view: &Instances) -> impl Iterator<Item = &SettingsRow> {
    view.services
        .iter()
        .flat_map(|it| it.holders.iter().flatten())
}

fn running(view: &Instances) -> impl Iterator<Item = &SettingsRow> {
    holders(view).filter(|it| !it.report.has_exited)
}

fn has_failed(row: &SettingsRow) -> bool {
    row.report.state == SettingsState::Failed
}

#[cfg(test)]
mod tests {
    use mesh_report::view::{InstanceSettings, ServiceInstances};
    use proptest::prelude::*;

    use super::*;

    fn holder(index: usize) -> InstanceSettings {
        InstanceSettings {
            id: index.to_string(),
            state: SettingsState::Current,
            restarts: Some(0),
            is_healthy: true,
            ..InstanceSettings::default()
        }
    }

    fn view(holders: &[InstanceSettings]) -> Instances {
        let rows = holders.iter().map(|it| SettingsRow::of_holder("n1", it));
        let mut view = Instances::default();
        view.services.push(ServiceInstances {
            holders: Some(rows.collect()),
            ..ServiceInstances::default()
        });
        view
    }

    fn step(sequence: &mut Sequence, holders: &[InstanceSettings]) -> Option<(usize, State)> {
        sequence.observe(&view(holders));
        sequence
            .current()
            .map(|(_, it)| (it.id.parse().unwrap(), it.state))
    }

    #[test]
    fn a_late_failure_stops_the_sequence_and_an_earlier_one_does_not() {
        let mut all = [0, 1].map(holder);
        all[1].restart_failure = Some("earlier".into());
        let mut sequence = Sequence::new(&view(&all), false);
        all[0].restarts = Some(1);
        assert_eq!(step(&mut sequence, &all), Some((1, State::Pending)));
        assert_eq!(step(&mut sequence, &all[1..]), Some((0, State::Vanished)));
        all[0].late_exit = Some("late".into());
        assert_eq!(step(&mut sequence, &all), Some((0, State::Failed)));
    }

    #[test]
    fn failed_calls_stop_the_sequence_even_at_an_instance_that_was_unhealthy() {
        let mut all = [0, 1].map(holder);
        all[0].is_healthy = false;
        let mut sequence = Sequence::new(&view(&all), false);
        all[0].restart_failure = Some("9 of 9 calls failed".into());
        all[0].passed_traffic_check = Some(false);
        assert_eq!(step(&mut sequence, &all), Some((0, State::Pending)));
        all[0].restarts = Some(1);
        assert_eq!(step(&mut sequence, &all), Some((0, State::Failed)));
    }

    #[test]
    fn an_instance_without_a_verdict_is_a_warning_unless_it_takes_no_calls() {
        let mut all = [0, 1, 2].map(holder);
        (all[0].listen, all[1].listen) = (Some("1".into()), Some("2".into()));
        let mut sequence = Sequence::new(&view(&all), false);
        all[0].passed_traffic_check = Some(true);
        all.iter_mut().for_each(|it| it.restarts = Some(1));
        assert_eq!(step(&mut sequence, &all), None);
        assert_eq!(sequence.unjudged().count(), 1);
    }

    #[test]
    fn a_missing_node_is_a_problem_with_or_without_a_registered_instance() {
        let mut view = view(&[holder(0)]);
        view.origin.missing.push(Default::default());
        assert_eq!(Sequence::new(&view, false).problems().len(), 1);
        view.services[0].instances.push(Default::default());
        assert_eq!(Sequence::new(&view, false).problems().len(), 1);
    }

    #[test]
    fn settings_that_had_failed_are_a_warning_unless_they_are_retried() {
        for retries in [false, true] {
            let mut all = [holder(0)];
            all[0].state = SettingsState::Failed;
            let mut sequence = Sequence::new(&view(&all), retries);
            all[0].restarts = Some(1);
            assert_eq!(
                step(&mut sequence, &all),
                retries.then_some((0, State::Failed))
            );
            assert_eq!(sequence.warnings().is_empty(), retries);
        }
    }

    proptest! {
        /// Each pair is an instance's health before and after its restart.
        #[test]
        fn at_most_one_instance_is_harmed(health in prop::collection::vec(any::<(bool, bool)>(), 1..6)) {
            let start = |it: usize| InstanceSettings { is_healthy: health[it].0, ..holder(it) };
            let mut all = Vec::from_iter((0..health.len()).map(start));
            let (mut sequence, mut order) = (Sequence::new(&view(&all), false), Vec::new());
            while let Some((index, State::Pending)) = step(&mut sequence, &all) {
                prop_assert!(!order.contains(&(true, false)));
                order.push(health[index]);
                (all[index].restarts, all[index].is_restarting) = (Some(1), true);
                prop_assert_eq!(step(&mut sequence, &all), Some((index, State::Restarting)));
                (all[index].is_healthy, all[index].is_restarting) = (health[index].1, false);
            }
            prop_assert!(order.is_sorted_by_key(|it| it.0));
            let succeeds = sequence.current().is_none() && sequence.problems().is_empty();
            prop_assert_eq!(succeeds, health.iter().all(|it| it.1));
        }
    }
}
