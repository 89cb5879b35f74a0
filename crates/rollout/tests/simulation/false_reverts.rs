//! Good changes complete, whatever else goes on.

use rollout::{Change, Endpoints, Policy, Reference, StageState, State, Thresholds};

use crate::mesh::{Behavior, Mesh, Route, healthy};
use crate::seeds;

/// Allows one false revert or pause in a hundred, and so none with the default number of seeds.
#[track_caller]
fn assert_completes(name: &str, scenario: impl Fn(u64) -> Mesh) {
    let mut failures = Vec::new();
    for seed in seeds() {
        let mut mesh = scenario(seed);
        if mesh.run() != State::Completed {
            failures.push(format!("seed {seed}: {}", mesh.rollout().summary()));
        }
    }
    println!(
        "{name}: {} of {} did not complete",
        failures.len(),
        seeds().end
    );
    assert!(failures.len() as u64 <= seeds().end / 100, "{failures:#?}");
}

#[test]
fn background_errors_are_not_blamed_on_the_change() {
    for (rate, errors) in [(5.0, 0.01), (5.0, 0.3), (100.0, 0.1)] {
        let behavior = Behavior {
            client_errors: 0.2,
            ..Behavior::failing(errors)
        };
        let routes = vec![Route::steady("main", rate, behavior)];
        for zones in ["aabb", "a"] {
            let name = format!("{zones}, {rate}/s, {errors} errors");
            assert_completes(&name, |seed| Mesh::new(zones, routes.clone(), seed).start());
        }
    }
}

#[test]
fn many_small_routes_do_not_fail_by_chance() {
    let route = |index: u32| {
        let behavior = match index % 10 {
            0 => Behavior::rejecting(1.0),
            1 => Behavior::failing(0.5),
            _ => Behavior::failing(0.02),
        };
        Route::steady(&format!("r{index}"), 5.0 / f64::from(index + 1), behavior)
    };
    let routes: Vec<_> = (0..30).map(route).collect();
    assert_completes("30 routes", |seed| {
        Mesh::new("abc", routes.clone(), seed).start()
    });
}

#[test]
fn an_outage_that_the_unchanged_nodes_share_is_not_blamed_on_the_change() {
    for errors in [0.3, 1.0] {
        assert_completes(&format!("shared outage of {errors}"), |seed| {
            let mut mesh = Mesh::new("abc", healthy(5.0), seed).start();
            mesh.run_to_stage(0);
            mesh.tick_for(seed % 5);
            mesh.machines.iter_mut().for_each(|it| it.errors = errors);
            mesh.tick_for(5);
            mesh.machines.iter_mut().for_each(|it| it.errors = 0.0);
            mesh
        });
    }
}

#[test]
fn a_node_that_always_had_more_errors_is_not_blamed() {
    assert_completes("one bad node", |seed| {
        let mut mesh = Mesh::new("abc", healthy(20.0), seed);
        mesh.machines[1].errors = 0.2;
        mesh.start()
    });
}

#[test]
fn renaming_a_route_that_always_fails_is_harmless() {
    let mut routes = healthy(20.0);
    let mut blocked = Route::steady("blocked", 2.0, Behavior::rejecting(1.0));
    blocked.new.is_renamed = true;
    routes.push(blocked);
    assert_completes("renamed route", |seed| {
        Mesh::new("abc", routes.clone(), seed).start()
    });
}

#[test]
fn a_fix_for_an_outage_completes() {
    let mut routes = healthy(5.0);
    routes[0].old = Behavior::failing(1.0);
    let mut mesh = Mesh::new("aabb", routes, 1).start();
    mesh.expect(State::Completed, "");
    let stages = &mesh.rollout().stages;
    assert!(stages.iter().all(|stage| stage.state == StageState::Passed));
    assert_eq!(stages[0].compared_with, Reference::UnchangedNodes);
    assert_eq!(stages[2].compared_with, Reference::Before);
}

#[test]
fn old_refusals_clean_restarts_and_scaling_down_are_harmless() {
    let mut mesh = Mesh::new("abc", healthy(5.0), 1);
    mesh.machines[1].report.refused = (0..40).map(|it| (format!("r{it}"), "bad".into())).collect();
    let mut mesh = mesh.start();
    mesh.run_to_stage(0);
    let canary = &mut mesh.machines[1];
    canary.report.clusters.insert(
        "api".into(),
        Endpoints {
            healthy: 1,
            total: 1,
        },
    );
    (canary.is_down, canary.node.is_excused) = (true, true);
    mesh.tick_for(15);
    assert_eq!(mesh.audience(), ["n2"]);
    let canary = &mut mesh.machines[1];
    (canary.is_down, canary.node.is_excused) = (false, false);
    mesh.restart(1, true);
    mesh.expect(State::Completed, "");
}

#[test]
fn losing_the_leader_in_the_last_stage_is_only_noted() {
    let mut mesh = Mesh::new("abc", healthy(5.0), 1).start();
    mesh.run_to_stage(1);
    mesh.tick_for(4);
    mesh.machines[0].is_down = true;
    mesh.change_leader(0);
    mesh.expect(State::Completed, "");
    assert!(
        mesh.rollout().stages[1]
            .note
            .starts_with("n1 stopped responding")
    );
}

#[test]
fn a_policy_can_waive_each_check() {
    let thresholds = Thresholds {
        errors: 1_000_000,
        client_errors: 1_000_000,
        slow_requests: 1_000_000,
        ..Thresholds::default()
    };
    let policy = Policy {
        thresholds,
        min_requests: 0,
        ..Policy::default()
    };
    let awful = Behavior {
        delay_ms: 900.0,
        is_unrouted: true,
        ..Behavior::failing(0.5)
    };
    for rate in [0.0, 20.0] {
        let mesh = Mesh::new("abc", vec![Route::breaking("main", rate, awful)], 1);
        let mut mesh = mesh.start_with(Change::default(), policy.clone());
        mesh.expect(State::Completed, "");
    }
}
