//! What holds under any order of leader changes, failed writes, commands and node failures.

use proptest::prelude::*;
use proptest::test_runner::RngSeed;
use rollout::{
    Change, Command, Counts, Endpoints, Latency, LowTraffic, Policy, Rollout, StageState, State,
};

use crate::mesh::{Mesh, strict};
use crate::workload::{Behavior, Route, healthy};

#[derive(Debug, Clone)]
enum Event {
    Tick,
    LeaderChange { skew_ms: i64 },
    FailedWrite,
    Command(Command),
    Toggle(usize),
    Restart(usize, bool),
    Garbage(usize, u64),
}

/// What may happen to the leader.
fn leader_event() -> impl Strategy<Value = Event> {
    let skew_ms = prop_oneof![Just(0), -20_000..20_000i64, any::<i64>()];
    prop_oneof![
        6 => Just(Event::Tick),
        2 => skew_ms.prop_map(|skew_ms| Event::LeaderChange { skew_ms }),
        1 => Just(Event::FailedWrite),
    ]
}

fn any_event() -> impl Strategy<Value = Event> {
    use Command::{Abort, Confirm, Pause, Promote, PromoteAll, Resume};
    let commands = vec![
        Promote, Promote, Pause, Pause, Resume, Resume, Confirm, PromoteAll, Abort,
    ];
    let number = prop_oneof![Just(0), Just(u64::MAX), any::<u64>()];
    prop_oneof![
        30 => leader_event(),
        4 => prop::sample::select(commands).prop_map(Event::Command),
        1 => (0..6usize).prop_map(Event::Toggle),
        1 => (0..6usize, any::<bool>()).prop_map(|(node, is_clean)| Event::Restart(node, is_clean)),
        1 => (0..6usize, number).prop_map(|(node, number)| Event::Garbage(node, number)),
    ]
}

fn apply(mesh: &mut Mesh, event: &Event) {
    let count = mesh.machines.len();
    match *event {
        Event::Tick => mesh.tick(),
        Event::LeaderChange { skew_ms } => mesh.change_leader(skew_ms),
        Event::FailedWrite => {
            mesh.is_read_only = true;
            mesh.tick();
            mesh.is_read_only = false;
        }
        // A command that does not apply is refused, and changes nothing.
        Event::Command(command) => drop(mesh.command(command)),
        Event::Toggle(node) => mesh.machines[node % count].is_down ^= true,
        Event::Restart(node, is_clean) => mesh.restart(node % count, is_clean),
        Event::Garbage(node, number) => {
            let machine = &mut mesh.machines[node % count];
            let counts = Counts {
                requests: number,
                errors: number.rotate_left(7),
                client_errors: !number,
                redirects: number,
                sessions: number,
                waiting: number.rotate_left(3),
                latency: Latency::from_buckets([(f64::NAN, number), (f64::INFINITY, number)]),
                ..Counts::default()
            };
            let traffic = machine.report.traffic.get_or_insert_default();
            traffic.span_ms = number;
            traffic.flows.values_mut().for_each(|it| *it = counts);
            let endpoints = Endpoints {
                healthy: number as u32,
                total: 1,
            };
            machine.report.clusters.insert("api".into(), endpoints);
            mesh.step();
        }
    }
}

fn check_transition(before: &Rollout, mesh: &Mesh) {
    let after = mesh.rollout();
    assert!(
        before.is_active() || before == after,
        "an ended roll-out changed"
    );
    assert!(after.stage >= before.stage);
    for name in mesh.machines.iter().map(|it| &it.node.name) {
        assert!(
            !before.runs(name) || after.runs(name),
            "{name} lost the change"
        );
        assert_eq!(after.runs(name), after.audience().contains(name));
        assert!(!after.is_undone() || before.runs(name) == after.runs(name));
    }
    for (index, stage) in after.stages.iter().enumerate() {
        let is_cleared = matches!(stage.state, StageState::Passed | StageState::Promoted);
        assert!(
            index >= after.stage || is_cleared,
            "stage {index} was skipped"
        );
        assert!(index <= after.stage || stage.state == StageState::Pending);
        if stage.state == StageState::Passed {
            assert!(
                after.policy.passes_idle || stage.figures.requests >= after.policy.min_requests
            );
            assert!(stage.evidence.starts_with("judged by"));
            assert_eq!(stage.baked_ms, stage.bake_ms);
        }
    }
    if after.state == State::Completed {
        let is_confirmed = after.actions.iter().any(|it| it.command == "confirm");
        assert!(after.is_everywhere());
        assert_eq!(is_confirmed, after.change.confirm_within_ms.is_some());
    }
    assert!(!after.is_undone() || !after.reason.is_empty());
}

fn run(mesh: &mut Mesh, events: &[Event]) {
    for event in events {
        let before = mesh.rollout().clone();
        apply(mesh, event);
        check_transition(&before, mesh);
    }
}

proptest! {
    #![proptest_config(ProptestConfig {
        cases: crate::seeds().end as u32 * 8,
        rng_seed: RngSeed::Fixed(33),
        failure_persistence: None,
        ..ProptestConfig::default()
    })]

    #[test]
    fn every_roll_out_keeps_its_invariants_and_ends(
        zones in "[abc]{1,6}",
        rate in prop::sample::select(vec![0.0, 1.0, 20.0]),
        confirm_within_ms in prop::option::of(1..20_000u64),
        events in prop::collection::vec(any_event(), 0..60),
        seed: u64,
    ) {
        let policy = Policy {
            bake_ms: 3000,
            traffic_timeout_ms: 5000,
            on_low_traffic: LowTraffic::Revert,
            ..strict()
        };
        let change = Change { confirm_within_ms, ..Change::default() };
        let mut mesh = Mesh::new(&zones, healthy(rate), seed).start_with(change, policy);
        run(&mut mesh, &events);
        run(&mut mesh, &[Event::Command(Command::Resume)]);
        mesh.run_until(|it| !it.is_active());
    }

    #[test]
    fn no_leader_change_lets_a_bad_change_pass(
        events in prop::collection::vec(leader_event(), 0..50),
        seed: u64,
    ) {
        let routes = vec![Route::breaking("main", 5.0, Behavior::failing(1.0))];
        let mut mesh = Mesh::new("aabb", routes, seed).start();
        run(&mut mesh, &events);
        mesh.expect(State::Reverted, "failed on");
        prop_assert_eq!(mesh.audience().len(), 1);
    }

    #[test]
    fn no_leader_change_reverts_a_good_change(
        events in prop::collection::vec(leader_event(), 0..50),
        seed: u64,
    ) {
        let routes = vec![Route::steady("main", 10.0, Behavior::rejecting(0.6))];
        let mut mesh = Mesh::new("aab", routes, seed).start();
        run(&mut mesh, &events);
        mesh.expect(State::Completed, "");
    }
}

#[test]
fn a_leader_change_after_any_step_changes_no_outcome() {
    for (errors, state) in [(0.0, State::Completed), (1.0, State::Reverted)] {
        for step in 0..45 {
            let routes = vec![Route::breaking("main", 5.0, Behavior::failing(errors))];
            let mut mesh = Mesh::new("aab", routes, step).start();
            mesh.tick_for(step);
            mesh.change_leader(0);
            mesh.expect(state, "");
        }
    }
}

#[test]
fn the_record_stays_small_with_a_large_config() {
    let route = |index| Route::steady(&format!("r{index}"), 1.0, Behavior::default());
    let mut mesh = Mesh::new("ab", (0..500).map(route).collect(), 1);
    mesh.warm_up(5);
    for machine in &mut mesh.machines {
        for name in (0..2000).map(|index| format!("service-{index}")) {
            machine.report.clusters.insert(
                name,
                Endpoints {
                    healthy: 2,
                    total: 2,
                },
            );
        }
    }
    let mut mesh = mesh.start();
    mesh.run_to_stage(0);
    let bytes = |mesh: &Mesh| serde_json::to_vec(mesh.rollout()).unwrap().len();
    assert!(bytes(&mesh) < 32 << 10, "{}", bytes(&mesh));
    mesh.command(Command::Abort).unwrap();
    assert!(bytes(&mesh) < 4 << 10, "{}", bytes(&mesh));
}

#[test]
fn a_stage_that_a_leader_of_0_2_started_is_judged() {
    let counts = serde_json::json!({"requests": 10, "errors": 0, "client_errors": 0});
    let traffic = serde_json::json!({"total": counts, "series": [[{"host": "shop"}, counts]]});
    let record = serde_json::json!({
        "change": {"version": 7, "selectors": [], "hosts": ["shop"]},
        "state": "baking",
        "policy": {"min_requests": 20},
        "stages": [{"name": "one node", "nodes": ["n2"], "state": "running", "bake_ms": 10_000}],
        "progress": {"baseline": {
            "nodes": {"n2": {"incarnation": 0, "requests": 10, "errors": 0, "refused_count": 0}},
            "recent": traffic,
            "usual": traffic,
        }},
    });
    for (rate, errors, state) in [
        (5.0, 0.0, State::Completed),
        (5.0, 1.0, State::Reverted),
        (0.0, 0.0, State::Paused),
    ] {
        let routes = vec![Route::breaking("main", rate, Behavior::failing(errors))];
        let mut mesh = Mesh::new("abc", routes, 1).start();
        mesh.record = Some(serde_json::from_value(record.clone()).unwrap());
        mesh.expect(state, "");
    }
}
