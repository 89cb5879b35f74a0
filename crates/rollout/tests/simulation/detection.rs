//! Bad changes stop at the first stage, and say why.

use rollout::{Change, Command, Endpoints, LowTraffic, Policy, StageState, State};

use crate::mesh::{Behavior, Mesh, Route, healthy};
use crate::seeds;

const UNROUTED: Behavior = Behavior {
    errors: 0.0,
    client_errors: 0.0,
    delay_ms: 0.0,
    is_unrouted: true,
    hang_s: 0,
    is_renamed: false,
};

#[track_caller]
fn assert_caught(zones: &str, routes: &[Route], reason: &str, within_s: u64) {
    let mut slowest = 0;
    for seed in seeds() {
        let mut mesh = Mesh::new(zones, routes.to_vec(), seed).start();
        mesh.expect(State::Reverted, reason);
        assert_eq!(mesh.audience().len(), 1, "seed {seed}");
        assert_eq!(mesh.rollout().stages[0].state, StageState::Failed);
        slowest = slowest.max(mesh.seconds);
    }
    println!("{zones}, {reason}: reverted after at most {slowest} s");
    assert!(slowest <= within_s, "{slowest} s");
}

#[test]
fn a_total_failure_is_reverted_at_five_requests_a_second() {
    let slow = Behavior {
        delay_ms: 200.0,
        ..Behavior::default()
    };
    for (behavior, reason, within_s) in [
        (Behavior::failing(1.0), "failed on", 12),
        (Behavior::rejecting(1.0), "got a 4xx response", 12),
        (UNROUTED, "got a 4xx response", 12),
        (slow, "took longer than 100ms", 25),
    ] {
        for zones in ["abc", "a"] {
            assert_caught(
                zones,
                &[Route::breaking("main", 5.0, behavior)],
                reason,
                within_s,
            );
        }
    }
}

#[test]
fn the_reason_has_the_route_the_node_and_both_figures() {
    let routes = vec![Route::breaking("main", 50.0, Behavior::failing(1.0))];
    let mut mesh = Mesh::new("abc", routes, 1).start();
    mesh.run();
    let requests = mesh.rollout().stages[0].figures.requests;
    let expected = format!(
        "version 7 was reverted in stage 1 of 2 (one node: n2): {requests} of {requests} requests \
         to route `main` of `shop` failed on n2 (100%), against 0% on the unchanged nodes"
    );
    assert_eq!(mesh.rollout().summary(), expected);
}

#[test]
fn a_partial_failure_is_reverted() {
    let routes = [Route::breaking("main", 50.0, Behavior::failing(0.15))];
    assert_caught("abc", &routes, "failed on", 20);
}

#[test]
fn a_big_healthy_route_does_not_hide_a_small_broken_one() {
    let hanging = Behavior {
        hang_s: 15,
        ..Behavior::failing(1.0)
    };
    for (behavior, reason) in [
        (
            Behavior::failing(1.0),
            "requests to route `small` of `shop` failed",
        ),
        (hanging, "requests to route `small` of `shop` failed"),
        (UNROUTED, "route `small` of `shop` lost its traffic"),
    ] {
        let mut routes = healthy(150.0);
        routes.push(Route::breaking("small", 2.0, behavior));
        assert_caught("abc", &routes, reason, 30);
    }
}

#[test]
fn traffic_on_one_node_is_compared_with_its_own_past() {
    let mut mesh = Mesh::new("abc", vec![Route::breaking("main", 5.0, UNROUTED)], 1);
    mesh.machines[1].load = 0.0;
    mesh.machines[2].load = 0.0;
    let mut mesh = mesh.start();
    mesh.expect(
        State::Reverted,
        "on n1 (100%), against 0% before the change",
    );
}

#[test]
fn an_earlier_outage_does_not_excuse_a_new_one() {
    let mut mesh = Mesh::new(
        "a",
        vec![Route::breaking("main", 20.0, Behavior::failing(0.6))],
        1,
    );
    mesh.machines[0].errors = 1.0;
    let mut mesh = mesh.start();
    mesh.machines[0].errors = 0.0;
    mesh.expect(State::Reverted, "against 0% before the change");
}

#[test]
fn one_failing_node_among_many_fails_the_last_stage() {
    let mut mesh = Mesh::new(&"a".repeat(60), healthy(5.0), 1).start();
    mesh.run_to_stage(1);
    mesh.machines[40].errors = 0.9;
    mesh.expect(State::Reverted, "failed on n41");
}

#[test]
fn a_paused_stage_is_still_watched_however_long_it_was_healthy() {
    let mut mesh = Mesh::new("abc", healthy(20.0), 1).start();
    mesh.run_to_stage(0);
    mesh.command(Command::Pause).unwrap();
    let writes = mesh.writes;
    mesh.tick_for(600);
    assert!(
        mesh.writes - writes <= 12,
        "{} writes",
        mesh.writes - writes
    );
    mesh.routes[0].new = Behavior::failing(0.3);
    mesh.tick_for(20);
    mesh.expect(State::Reverted, "failed on n2");
}

#[test]
fn trouble_on_the_first_node_fails_the_stage() {
    type Trouble = fn(&mut Mesh);
    let cases: [(Trouble, &str); 6] = [
        (|mesh| mesh.restart(1, false), "n2 crashed and restarted"),
        (
            |mesh| mesh.machines[1].is_down = true,
            "n2 stopped responding",
        ),
        (
            |mesh| mesh.machines[1].is_stuck = true,
            "n2 did not apply the change within 20s",
        ),
        (
            |mesh| mesh.machines[1].report.failure = Some("a worker\npanicked".into()),
            "n2 failed under the change: a worker panicked",
        ),
        (
            |mesh| {
                mesh.machines[1].report.refused = [("Listener/web".into(), "in use".into())].into()
            },
            "n2 refused Listener/web: in use",
        ),
        (
            |mesh| {
                let endpoints = Endpoints {
                    healthy: 1,
                    total: 4,
                };
                mesh.machines[1]
                    .report
                    .clusters
                    .insert("api".into(), endpoints);
            },
            "cluster `api` has 1 of 4 endpoints healthy on n2, against 4 of 4 on the unchanged",
        ),
    ];
    for (trouble, reason) in cases {
        let mut mesh = Mesh::new("abc", healthy(5.0), 1).start();
        mesh.run_to_stage(0);
        trouble(&mut mesh);
        // Everything that the verdict needs is in the record.
        mesh.change_leader(0);
        mesh.expect(State::Reverted, reason);
        assert_eq!(mesh.audience(), ["n2"]);
        assert!(mesh.seconds <= 25, "{reason}: {} s", mesh.seconds);
    }
}

#[test]
fn two_crashes_fail_a_later_stage() {
    let mut mesh = Mesh::new("abcd", healthy(5.0), 1).start();
    mesh.run_to_stage(1);
    mesh.restart(2, false);
    mesh.machines[3].is_down = true;
    mesh.expect(State::Reverted, "n3, n4 crashed or stopped responding");
}

#[test]
fn too_little_traffic_never_passes() {
    let mut mesh = Mesh::new("abc", healthy(0.0), 1).start();
    mesh.expect(
        State::Paused,
        "too little traffic to judge: 0 of 20 requests on n2",
    );
    mesh.routes = healthy(50.0);
    mesh.tick_for(30);
    assert_eq!(mesh.audience(), ["n2"]);
    mesh.command(Command::Resume).unwrap();
    mesh.expect(State::Completed, "");

    let policy = Policy {
        on_low_traffic: LowTraffic::Revert,
        ..Policy::default()
    };
    let mut mesh = Mesh::new("abc", healthy(0.1), 1).start_with(Change::default(), policy);
    mesh.expect(State::Reverted, "too little traffic to judge");
}

#[test]
fn traffic_to_other_hosts_says_nothing_about_the_changed_one() {
    for (host, state) in [("idle", State::Paused), ("shop", State::Completed)] {
        let change = Change {
            hosts: [host.to_owned()].into(),
            ..Change::default()
        };
        let mut mesh = Mesh::new("abc", healthy(9.0), 1).start_with(change, Policy::default());
        assert_eq!(mesh.run(), state);
    }
}
