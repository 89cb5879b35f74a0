//! Operators' commands, and the confirmation deadline.

use std::time::Duration;

use rollout::{Change, Command, Policy, StageState, State};

use crate::mesh::{Mesh, strict};
use crate::workload::healthy;

fn idle() -> Mesh {
    Mesh::new("abab", healthy(0.0), 1)
}

fn within(seconds: u64) -> Change {
    Change {
        version: 7,
        confirm_within_ms: Some(seconds * 1000),
        ..Change::default()
    }
}

fn stage_states(mesh: &Mesh) -> Vec<StageState> {
    mesh.rollout()
        .stages
        .iter()
        .map(|stage| stage.state)
        .collect()
}

#[test]
fn promote_moves_on_by_one_stage() {
    let mut mesh = idle().start_with(Change::default(), strict());
    for audience in [&["n2"][..], &["n2", "n4"], &["n1", "n2", "n3", "n4"]] {
        mesh.expect(State::Paused, "too little traffic");
        assert_eq!(mesh.audience(), audience);
        mesh.command(Command::Promote).unwrap();
    }
    assert_eq!(mesh.rollout().state, State::Completed);
    assert_eq!(stage_states(&mesh), [StageState::Promoted; 3]);
    let error = mesh.command(Command::Abort).unwrap_err();
    assert_eq!(
        error,
        "the roll-out has already ended: version 7 was rolled out to all nodes"
    );
}

#[test]
fn a_stage_can_be_promoted_once_before_it_starts() {
    let mut mesh = idle().start();
    mesh.command(Command::Promote).unwrap();
    assert!(
        mesh.command(Command::Promote)
            .unwrap_err()
            .contains("has not started yet")
    );
    mesh.run_to_stage(1);
    assert_eq!(mesh.audience(), ["n2", "n4"]);
}

#[test]
fn a_pause_before_the_first_stage_holds_every_node_back() {
    let mut mesh = idle().start();
    mesh.command(Command::Pause).unwrap();
    mesh.tick_for(100);
    assert!(mesh.audience().is_empty());
    mesh.command(Command::Promote).unwrap();
    mesh.run_to_stage(0);
    assert_eq!(mesh.audience(), ["n2"]);
}

#[test]
fn abort_and_all_now_are_recorded_with_their_author() {
    let mut mesh = idle().start();
    mesh.run_to_stage(0);
    mesh.command(Command::Abort).unwrap();
    assert_eq!(
        mesh.rollout().summary(),
        "version 7 was undone: aborted by ada"
    );
    assert_eq!(mesh.audience(), ["n2"]);
    assert_eq!(
        stage_states(&mesh)[..2],
        [StageState::Stopped, StageState::Pending]
    );

    let mut mesh = idle().start();
    mesh.command(Command::PromoteAll).unwrap();
    mesh.expect(State::Completed, "promoted with --all-now by ada");
    let action = &mesh.rollout().actions[0];
    assert_eq!(
        (&*action.author, &*action.command),
        ("ada", "promote --all-now")
    );
    assert_eq!(mesh.audience().len(), 4);
}

#[test]
fn confirmation_follows_the_last_stage() {
    let mesh = Mesh::new("ab", healthy(9.0), 1);
    let mut mesh = mesh.start_with(within(5), Policy::default());
    assert!(
        mesh.command(Command::Confirm)
            .unwrap_err()
            .contains("still being rolled out")
    );
    mesh.expect(State::AwaitingConfirmation, "unless confirmed within 5s");
    mesh.tick_for(4);
    assert!(
        mesh.command(Command::Promote)
            .unwrap_err()
            .contains("skein config confirm")
    );
    mesh.command(Command::Confirm).unwrap();
    mesh.tick_for(10);
    mesh.expect(State::Completed, "confirmed by ada");
}

#[test]
fn a_paused_change_that_needs_confirmation_is_not_left_forever() {
    let mut mesh = idle().start_with(within(60), strict());
    mesh.expect(State::Paused, "too little traffic");
    mesh.tick_for(60);
    mesh.expect(
        State::Reverted,
        "not confirmed, and paused for 1m (too little traffic",
    );
}

#[test]
fn a_new_leader_neither_restarts_the_deadline_nor_trusts_a_wild_clock() {
    const YEAR_MS: i64 = 365 * 86_400_000;
    for (skew_ms, deadline_s) in [(0, 300..=300), (YEAR_MS, 300..=310), (-YEAR_MS, 300..=310)] {
        let mut mesh = idle().start_unstaged(within(300));
        assert_eq!(mesh.audience().len(), 4);
        mesh.tick_for(203);
        let remaining = mesh.rollout().confirm_remaining(mesh.unix_ms());
        assert_eq!(remaining, Some(Duration::from_secs(97)));
        mesh.change_leader(skew_ms);
        mesh.run_until(|it| !it.is_active());
        mesh.expect(State::Reverted, "not confirmed within 5m");
        assert!(deadline_s.contains(&mesh.seconds), "{} s", mesh.seconds);
        assert!(mesh.writes <= 62, "{} writes", mesh.writes);
    }
}
