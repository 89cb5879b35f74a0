//! Changes of Settings: the stages wait for instances, and are judged by them.

use rollout::{
    Change, Command, Ejection, Flow, Instance, InstanceState, NodeSet, Policy, Series, State,
};

use crate::mesh::{Mesh, changing};
use crate::workload::{Behavior, Route};

/// A mesh in its first stage, with this many instances of `api` on each node.
fn staged(counts: &[usize], routes: Vec<Route>) -> Mesh {
    let mut mesh = Mesh::new(&"abc"[..counts.len()], routes, 0);
    for (machine, count) in mesh.machines.iter_mut().zip(counts) {
        machine
            .report
            .instances
            .extend((0..*count).map(|id| Instance {
                service: "api".into(),
                id: id.to_string(),
                state: InstanceState::Behind,
                is_healthy: true,
                registration: Some(id.to_string()),
                was_killed: false,
            }));
    }
    let settings = [("api".to_owned(), vec![NodeSet::default()])].into();
    let mut mesh = mesh.start_with(
        Change {
            settings,
            ..changing([])
        },
        Policy::default(),
    );
    mesh.run_to_stage(0);
    mesh
}

fn instance(mesh: &mut Mesh, index: usize) -> &mut Instance {
    let mut all = mesh
        .machines
        .iter_mut()
        .flat_map(|it| &mut it.report.instances);
    all.nth(index).unwrap()
}

fn ejection() -> Ejection {
    Ejection {
        service: "api".into(),
        registration: "0".into(),
    }
}

fn restart(mesh: &mut Mesh, index: usize, seconds: u64) {
    instance(mesh, index).state = InstanceState::Trying;
    mesh.tick_for(seconds);
    assert_eq!(
        mesh.rollout().state,
        State::Baking,
        "{}",
        mesh.rollout().summary()
    );
    instance(mesh, index).state = InstanceState::Current;
}

#[test]
fn one_instance_goes_first_and_slow_ones_are_awaited_by_any_leader() {
    for counts in [&[3][..], &[3, 0, 0], &[0, 1, 2]] {
        let mut mesh = staged(counts, vec![]);
        assert_eq!(mesh.audience(), [if counts[0] > 0 { "n1" } else { "n2" }]);
        restart(&mut mesh, 0, 100);
        mesh.tick_for(9);
        assert_eq!(mesh.rollout().stage, 0);
        mesh.run_until(|it| it.stage == 1);
        assert!(mesh.rollout().canaries().contains("api"));
        mesh.run_to_stage(1);
        assert!(mesh.rollout().canaries().is_empty());
        restart(&mut mesh, 1, 100);
        mesh.change_leader(0);
        restart(&mut mesh, 2, 100);
        mesh.expect(State::Completed, "");
        assert!(
            mesh.rollout().stages[1]
                .evidence
                .contains("3 instances are healthy")
        );
    }
}

#[test]
fn only_a_healthy_instance_is_evidence() {
    let expect = |harm: fn(&mut Mesh), state, reason| {
        let mut mesh = staged(&[2], vec![]);
        restart(&mut mesh, 0, 3);
        mesh.tick_for(8);
        harm(&mut mesh);
        mesh.expect(state, reason);
        assert!(mesh.rollout().canaries().contains("api"));
    };
    expect(
        |it| instance(it, 0).state = InstanceState::Failed("exit 3".into()),
        State::Reverted,
        "instance 0 of service `api` on n1 failed with the new settings: exit 3",
    );
    expect(
        |it| instance(it, 0).is_healthy = false,
        State::Reverted,
        "became unhealthy",
    );
    expect(
        |it| it.machines[0].report.ejected = vec![ejection()],
        State::Reverted,
        "ejected",
    );
    expect(
        |it| it.machines[0].report.instances.clear(),
        State::Paused,
        "have stopped",
    );
}

#[test]
fn missing_and_waiting_instances_are_reported() {
    let mut mesh = staged(&[0], vec![]);
    mesh.expect(State::Completed, "");
    assert!(
        mesh.rollout().stages[0]
            .evidence
            .contains("no instance of service `api`")
    );

    let mut mesh = staged(&[1], vec![]);
    instance(&mut mesh, 0).state = InstanceState::AwaitsStart;
    mesh.expect(State::Paused, "at its next start");
    instance(&mut mesh, 0).state = InstanceState::Current;
    mesh.command(Command::Resume).unwrap();
    mesh.expect(State::Completed, "");
}

#[test]
fn the_restart_of_an_only_instance_is_excused_but_later_errors_are_not() {
    for (errors, state) in [(0.0, State::Completed), (0.3, State::Reverted)] {
        let calls = Route::at(Series::Service("api".into()), 50.0, Behavior::default());
        let mut mesh = staged(&[1], vec![calls]);
        mesh.machines[0].errors = 1.0;
        restart(&mut mesh, 0, 30);
        mesh.machines[0].errors = errors;
        mesh.expect(state, "");
    }
}

#[test]
fn an_ejection_from_before_the_restart_is_excused() {
    let mut mesh = staged(&[1], vec![]);
    mesh.tick_for(2);
    mesh.machines[0].report.ejected.push(ejection());
    mesh.tick();
    restart(&mut mesh, 0, 3);
    mesh.expect(State::Completed, "");
}

#[test]
fn a_node_without_counts_by_instance_is_judged_once_all_its_instances_have_changed() {
    let mut calls = Route::breaking("api", 50.0, Behavior::failing(1.0));
    calls.flow = Flow::at(Series::Call {
        caller: "edge".into(),
        service: "api".into(),
    });
    let mut mesh = staged(&[2], vec![calls]);
    restart(&mut mesh, 0, 3);
    mesh.run_to_stage(1);
    restart(&mut mesh, 1, 1);
    mesh.expect(State::Reverted, "calls to service `api`");
}

#[test]
fn a_forced_kill_and_the_reason_for_a_hold_are_reported() {
    let mut mesh = staged(&[2], vec![]);
    let first = instance(&mut mesh, 0);
    (first.is_healthy, first.was_killed) = (false, true);
    instance(&mut mesh, 1).state = InstanceState::Waiting("it is the last healthy one".into());
    restart(&mut mesh, 0, 3);
    mesh.expect(State::Paused, "it is the last healthy one");
    let note = &mesh.rollout().stages[0].note;
    assert!(note.contains("instance 0 of service `api` on n1 was killed"));
}

#[test]
fn a_late_crash_and_a_loss_of_health_are_reported_and_revert_nothing() {
    let crash = InstanceState::Failed("it exited with 3".into());
    for (state, expected) in [
        (crash, "exited with 3"),
        (InstanceState::Current, "unhealthy"),
    ] {
        let mut mesh = staged(&[3], vec![]);
        for index in 0..3 {
            instance(&mut mesh, index).state = InstanceState::Current;
        }
        mesh.expect(State::Completed, "");
        mesh.watch_for(10);
        mesh.machines[0].report.instances.pop();
        mesh.watch_for(60);
        assert_eq!(mesh.rollout().late_warning(), None);
        let harmed = instance(&mut mesh, 0);
        (harmed.state, harmed.is_healthy) = (state, false);
        mesh.watch_for(60);
        assert!(mesh.rollout().late_warning().unwrap().contains(expected));
        assert_eq!(mesh.rollout().late_revert_reason(), None);
    }
}
