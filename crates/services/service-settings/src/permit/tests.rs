//! Simulates nodes that lag, lose responses and delay requests, with instances that crash.

use proptest::prelude::*;

use super::*;

const NODES: usize = 3;
const PER_NODE: usize = 2;
const TIMEOUT_MS: u64 = 1000;
/// The empty version is that of deleted Settings.
const VERSIONS: [&str; 4] = ["a", "b", "", BAD];
const BAD: &str = "bad";

#[derive(Debug, Clone)]
enum Step {
    Change(&'static str),
    /// The node applies the newest config.
    Apply(usize),
    Call(usize),
    LoseResponse(usize),
    /// A restarted node calls before its holders have reconnected.
    CallWithoutInstances(usize),
    /// An earlier request arrives again.
    Replay(usize),
    /// The commands that were starting come up or crash.
    Advance,
}

#[derive(Debug, Clone, Default)]
struct Holder {
    running: &'static str,
    starting: Option<&'static str>,
    has_failed: bool,
}

#[derive(Default)]
struct Mesh {
    permit: Permit,
    now_ms: u64,
    /// The version of each config revision.
    history: Vec<&'static str>,
    revisions: [usize; NODES],
    holders: [[Holder; PER_NODE]; NODES],
    sent: Vec<(usize, CoordinateRequest)>,
    crashes: usize,
}

impl Mesh {
    fn new(versions: &[&'static str]) -> Self {
        Self {
            history: [&[""], versions].concat(),
            revisions: [versions.len(); NODES],
            ..Self::default()
        }
    }

    fn request(&mut self, node: usize) -> CoordinateRequest {
        let version = self.history[self.revisions[node]];
        let instance = |(index, holder): (usize, &Holder)| RestartInstance {
            id: index.to_string(),
            version: version.into(),
            phase: i32::from(match holder.starting {
                _ if holder.has_failed => Phase::Failed,
                Some(starting) if starting != holder.running => Phase::Busy,
                _ if holder.running == version => Phase::Current,
                _ => Phase::Waiting,
            }),
            health: holder.starting.map_or(Health::Up, |_| Health::Down).into(),
            ..RestartInstance::default()
        };
        let request = CoordinateRequest {
            sequence: self.sent.len() as u64,
            config_revision: self.revisions[node] as u64,
            version: version.into(),
            timeout_ms: TIMEOUT_MS,
            instances: self.holders[node]
                .iter()
                .enumerate()
                .map(instance)
                .collect(),
            ..CoordinateRequest::default()
        };
        self.sent.push((node, request.clone()));
        request
    }

    /// Sends the node's request as `edit` leaves it. The holders do not see the response.
    fn send(
        &mut self,
        node: usize,
        edit: impl FnOnce(&mut CoordinateRequest),
    ) -> CoordinateResponse {
        let mut request = self.request(node);
        edit(&mut request);
        self.permit.expire(self.now_ms);
        self.permit.decide(&Call {
            node: &node.to_string(),
            request: &request,
            now_ms: self.now_ms,
            survey: &[],
        })
    }

    fn step(&mut self, step: Step) {
        match step {
            Step::Change(version) => self.history.push(version),
            Step::Apply(node) => {
                self.revisions[node] = self.history.len() - 1;
                for holder in &mut self.holders[node] {
                    holder.has_failed &= self.history[self.revisions[node]] == BAD;
                }
            }
            Step::Call(node) => {
                if let Ok(index) = self.send(node, |_| ()).permitted.parse::<usize>() {
                    self.holders[node][index].starting = Some(self.history[self.revisions[node]]);
                }
            }
            Step::LoseResponse(node) => drop(self.send(node, |_| ())),
            Step::CallWithoutInstances(node) => drop(self.send(node, |it| it.instances.clear())),
            Step::Replay(age) => {
                if let Some((node, old)) = self.sent.iter().nth_back(age).cloned() {
                    self.send(node, |it| *it = old);
                }
            }
            Step::Advance => {
                for (index, holder) in self.holders.iter_mut().flatten().enumerate() {
                    match holder.starting.take() {
                        Some(BAD) => {
                            holder.starting = Some(holder.running);
                            holder.has_failed =
                                self.history[self.revisions[index / PER_NODE]] == BAD;
                            self.crashes += 1;
                        }
                        started => holder.running = started.unwrap_or(holder.running),
                    }
                }
            }
        }
        let starting = self
            .holders
            .iter()
            .flatten()
            .filter(|it| it.starting.is_some());
        assert!(starting.count() <= 1, "{:?}", self.holders);
    }

    /// Runs these nodes until nothing is left to do, and counts the instances on the newest version.
    fn settle(&mut self, nodes: std::ops::Range<usize>) -> usize {
        for node in nodes.cycle().take(4 * NODES * PER_NODE) {
            for step in [Step::Apply(node), Step::Advance, Step::Call(node)] {
                self.step(step);
            }
        }
        self.holders
            .iter()
            .flatten()
            .filter(|it| Some(&it.running) == self.history.last())
            .count()
    }

    fn is_stopped(&mut self, node: usize) -> bool {
        self.send(node, |it| it.yields = true).is_stopped
    }
}

fn steps(versions: &'static [&'static str]) -> impl Strategy<Value = Vec<Step>> {
    let step = prop_oneof![
        1 => prop::sample::select(versions).prop_map(Step::Change),
        2 => (0..NODES).prop_map(Step::Apply),
        4 => (0..NODES).prop_map(Step::Call),
        1 => (0..NODES).prop_map(Step::LoseResponse),
        1 => (0..NODES).prop_map(Step::CallWithoutInstances),
        1 => (0..8_usize).prop_map(Step::Replay),
        2 => Just(Step::Advance),
    ];
    prop::collection::vec(step, 0..100)
}

proptest! {
    #[test]
    fn one_instance_restarts_at_a_time_and_a_fix_reaches_all(steps in steps(&VERSIONS), fix in 0..3_usize) {
        let mut mesh = Mesh::new(&[]);
        steps.into_iter().for_each(|step| mesh.step(step));
        mesh.step(Step::Change(VERSIONS[fix]));
        prop_assert_eq!(mesh.settle(0..NODES), NODES * PER_NODE);
        prop_assert_eq!(mesh.permit.restart, None);
    }

    #[test]
    fn a_bad_version_harms_one_instance_and_waiting_writes_nothing(steps in steps(&[BAD])) {
        // The nodes that lag, as in a roll-out, still restart their instances for `a`.
        let mut mesh = Mesh::new(&["a"]);
        mesh.step(Step::Change(BAD));
        steps.into_iter().for_each(|step| mesh.step(step));
        mesh.settle(0..NODES);
        prop_assert_eq!(mesh.crashes, 1);
        let stopped = mesh.permit.clone();
        for node in 0..NODES {
            prop_assert!(mesh.send(node, |_| ()).is_stopped);
            prop_assert_eq!(&mesh.permit, &stopped);
        }
    }
}

#[test]
fn a_vanished_node_stops_its_version_until_the_config_leaves_it() {
    let mut mesh = Mesh::new(&["a"]);
    mesh.step(Step::LoseResponse(0));
    mesh.now_ms += TIMEOUT_MS;
    assert_eq!(mesh.settle(1..NODES), 0);
    mesh.step(Step::Change("b"));
    assert_eq!(mesh.settle(1..2), PER_NODE);
    assert!(
        mesh.is_stopped(2),
        "a node that still runs `a` keeps waiting"
    );
    mesh.step(Step::Change("a"));
    assert_eq!(mesh.settle(1..NODES), 2 * PER_NODE);
}

#[test]
fn an_overdue_node_that_returns_continues() {
    for first in [Step::LoseResponse(0), Step::Call(0)] {
        let mut mesh = Mesh::new(&["a"]);
        mesh.step(first);
        mesh.now_ms += TIMEOUT_MS;
        assert!(mesh.is_stopped(1));
        assert_eq!(mesh.settle(0..NODES), NODES * PER_NODE);
        assert_eq!(mesh.permit, Permit::default());
    }
}

#[test]
fn a_late_crash_stops_the_version_until_the_instance_is_replaced_or_stopped() {
    let remedies: [fn(&mut CoordinateRequest); 2] = [
        |it| it.instances[0].id = "new".into(),
        |it| it.instances[0].set_phase(Phase::Stopped),
    ];
    for remedy in remedies {
        let mut mesh = Mesh::new(&["a"]);
        mesh.settle(0..1);
        mesh.send(0, |it| {
            it.instances[0].set_phase(Phase::Exited);
            it.instances[0].was_restarted = true;
        });
        mesh.send(0, |it| drop(it.instances.remove(0)));
        assert!(mesh.is_stopped(1), "its sibling does not replace it");
        mesh.send(0, remedy);
        assert!(!mesh.is_stopped(1));
    }
}

#[test]
fn an_instance_that_is_down_goes_first_and_its_failure_stops_nothing() {
    let mut mesh = Mesh::new(&["a"]);
    assert_eq!(
        mesh.send(1, |it| it.yields = true),
        CoordinateResponse::default()
    );
    assert_eq!(
        mesh.send(0, |it| it.instances[1].set_health(Health::Down))
            .permitted,
        "1"
    );
    assert_eq!(
        mesh.send(0, |it| it.instances[1].set_phase(Phase::Exited))
            .permitted,
        "0"
    );
}
