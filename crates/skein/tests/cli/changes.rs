//! The history, plans, the editor and roll-outs on the command line.

use std::fs::{self, File};
use std::io::Write;
use std::os::unix::fs::OpenOptionsExt;

use control_api::change::{self, Origin, RolloutState, StageState, Staging, SteerAction};
use control_api::v1;
use rustix::fs::OFlags;
use serde_json::json;
use tonic::Status;

use crate::fake_changes::ChangeScript;
use crate::fake_node::{FakeNode, Script};
use crate::{CLUSTER, CommandOutput, created, finish, node, run_against, skein, status, with_file};

/// A node on which every change creates `Cluster/api` as version 5.
fn mesh() -> FakeNode {
    let change = change::ChangeResponse {
        result: Some(created(5)),
        restored_version: 3,
        ..Default::default()
    };
    let changes = ChangeScript {
        change,
        ..Default::default()
    };
    FakeNode::start_with_changes(Script::default(), changes)
}

/// The roll-out of version 5, whose first of two stages is in `first`.
fn rollout(state: RolloutState, first: StageState) -> change::Rollout {
    let stage = |name: &str, node: &str, state: StageState| change::Stage {
        name: name.into(),
        nodes: vec![node.into()],
        state: state.into(),
        detail: "40 requests".into(),
    };
    let is_reverted = state == RolloutState::Reverted;
    change::Rollout {
        version: 5,
        state: state.into(),
        stages: vec![
            stage("one node", "n2", first),
            stage("all nodes", "n1", StageState::Unspecified),
        ],
        reason: if is_reverted { "all fail" } else { "" }.into(),
        undone_by: if is_reverted { 6 } else { 0 },
        waiting_nodes: vec!["n1".into()],
        confirm_remaining_ms: 90_000,
        ..Default::default()
    }
}

fn staging_mesh(last: change::Rollout) -> FakeNode {
    let node = mesh();
    node.changes(|script| {
        script.change.staged = true;
        script.rollouts = [Ok(last)].into();
    });
    node
}

/// Runs `line` with a terminal as its standard input, which delivers `answer`.
fn run_at_terminal(node: &FakeNode, line: &str, answer: &str) -> CommandOutput {
    // The master side of a pseudoterminal is a terminal too, and reads the echo of what it writes.
    let mut options = File::options();
    options.read(true).write(true);
    options.custom_flags(OFlags::NOCTTY.bits().cast_signed());
    let mut terminal = options.open("/dev/ptmx").unwrap();
    writeln!(terminal, "{answer}").unwrap();
    let mut command = skein(&line.split(' ').collect::<Vec<_>>());
    command.env("SKEIN_ENDPOINTS", node.address.to_string());
    finish(command.stdin(terminal))
}

#[track_caller]
fn assert_result(result: &CommandOutput, code: i32, in_err: &str) {
    assert_eq!(result.code, code, "{}", result.err);
    assert!(result.err.contains(in_err), "{}", result.err);
}

#[test]
fn the_options_of_a_change_reach_the_node() {
    let (node, (_dir, file)) = (mesh(), with_file(CLUSTER));
    let flags = "-m why --owner git --prune --take-over --namespace team --confirm-within 5m";
    let result = run_against(&node, &format!("apply -f {file} {flags}"));
    assert_result(&result, 0, "in 5m unless you run `skein config confirm`");
    assert_result(
        &run_against(&node, "config delete Cluster a --all-now"),
        0,
        "",
    );
    let applied = node.changes(|script| script.applied.clone());
    let [apply, delete] = &applied[..] else {
        panic!("a plan was requested without a terminal: {applied:?}")
    };
    let options = apply.options.as_ref().unwrap();
    assert!(options.message == "why" && options.claimed_author.contains('@'));
    assert!(apply.prune && apply.take_over);
    assert_eq!((&*apply.owner, &*apply.prune_namespace), ("git", "team"));
    assert_eq!(apply.confirm_within_ms, 300_000);
    assert_eq!(delete.staging(), Staging::AllNow);
    for flags in ["--prune", "--rollout --all-now", "--detach", "--owner a/b"] {
        assert_result(
            &run_against(&node, &format!("apply -f {file} {flags}")),
            2,
            "",
        );
    }
}

#[test]
fn a_server_that_lacks_a_call_is_reported_as_too_old() {
    let node = FakeNode::start(Script::default());
    let (_dir, file) = with_file(CLUSTER);
    for line in [
        &format!("apply -f {file}"),
        "config history",
        "config history --namespace a",
        "config rollback --namespace a",
        "kv history a/",
        "kv restore a/ --to 3",
        "doctor",
    ] {
        assert_result(&run_against(&node, line), 1, "the server is too old");
    }
}

#[test]
fn only_prune_and_rollback_ask_and_the_answer_is_bound_to_the_plan() {
    let (_dir, file) = with_file(CLUSTER);
    // The revision that each committed request expected.
    let writes = |node: &FakeNode| -> Vec<Option<u64>> {
        node.changes(|script| {
            let applied = script.applied.drain(..).map(|it| it.options);
            let all = applied.chain(script.rolled_back.drain(..).map(|it| it.options));
            let committed = all.flatten().filter(|it| !it.dry_run);
            committed.map(|it| it.expected_config_revision).collect()
        })
    };
    let node = mesh();
    for line in [
        &format!("apply -f {file} --owner git --prune"),
        "config rollback",
    ] {
        for answer in ["", "no"] {
            assert_result(&run_at_terminal(&node, line, answer), 3, "cancelled");
            assert_eq!(writes(&node), []);
        }
        let result = run_at_terminal(&node, &format!("{line} -o json"), "y");
        assert_result(&result, 0, "    + name: api\n");
        assert_eq!(result.json()["config_revision"], 5);
        assert_eq!(writes(&node), [Some(5)]);
        assert_result(
            &run_at_terminal(&node, &format!("{line} --yes"), "no"),
            0,
            "",
        );
        assert_eq!(writes(&node), [None]);
    }
    for line in [&format!("apply -f {file}"), "config delete Cluster api"] {
        let result = run_at_terminal(&node, line, "no");
        assert_eq!((result.code, &*result.err), (0, ""));
    }
}

#[test]
fn progress_survives_an_election_and_a_revert_fails_the_command() {
    let node = staging_mesh(rollout(RolloutState::Reverted, StageState::Failed));
    node.changes(|script| {
        let running = rollout(RolloutState::Running, StageState::Running);
        script
            .rollouts
            .push_front(Err(Status::unavailable("no leader")));
        script.rollouts.push_front(Ok(running));
    });
    let (_dir, file) = with_file(CLUSTER);
    let result = run_against(&node, &format!("apply -f {file} --rollout"));
    assert_result(&result, 1, "stage 1 of 2 (one node: n2) started\n");
    let end = "\
stage 1 of 2 (one node: n2) failed: 40 requests
skein: version 5 was reverted in version 6: all fail
";
    assert_result(&result, 1, end);
    assert!(result.text().ends_with("config revision 5: 1 created\n"));
    let result = run_against(&node, &format!("apply -f {file} --wait -o json"));
    assert_eq!(result.error()["reason"], "reverted");
    assert_eq!(result.json()["rollout"]["stages"][0]["state"], "failed");
    assert_result(&run_against(&node, "rollout status --watch"), 1, "all fail");
    assert_result(&run_against(&node, "config confirm"), 4, "no roll-out");
}

#[test]
fn the_exit_code_follows_from_the_state_in_which_a_roll_out_stops() {
    let (_dir, file) = with_file(CLUSTER);
    for (state, code, text) in [
        (RolloutState::Completed, 0, "version 5 runs on all nodes"),
        (RolloutState::AwaitingConfirmation, 0, "reverted in 1m30s"),
        (RolloutState::Paused, 1, "`skein rollout promote`"),
        (RolloutState::Aborted, 1, "was aborted"),
    ] {
        let node = staging_mesh(rollout(state, StageState::Passed));
        let result = run_against(&node, &format!("apply -f {file} --rollout"));
        assert_result(&result, code, text);
        for flags in ["--rollout --detach", "-m by-policy"] {
            let result = run_against(&node, &format!("apply -f {file} {flags}"));
            assert_result(&result, 0, "`skein rollout status --watch`");
        }
    }
}

#[test]
fn after_a_wait_the_reminder_has_the_time_that_remains() {
    let (mesh, (_dir, file)) = (mesh(), with_file(CLUSTER));
    let synced = status(vec![node("n1", v1::ConfigState::Synced, 5)]);
    mesh.script(|script| script.statuses = [synced].into());
    let unconfirmed = rollout(RolloutState::AwaitingConfirmation, StageState::Passed);
    mesh.changes(|script| script.rollouts = [Ok(unconfirmed)].into());
    let line = format!("apply -f {file} --confirm-within 5m --wait");
    assert_result(&run_against(&mesh, &line), 0, "reverted in 1m30s unless");
}

#[test]
fn a_change_whose_timer_expires_during_the_wait_fails_the_command() {
    let (mesh, (_dir, file)) = (mesh(), with_file(CLUSTER));
    let synced = status(vec![node("n1", v1::ConfigState::Synced, 5)]);
    mesh.script(|script| script.statuses = [synced].into());
    let reverted = rollout(RolloutState::Reverted, StageState::Passed);
    mesh.changes(|script| script.rollouts = [Ok(reverted)].into());
    let line = format!("apply -f {file} --confirm-within 5m --wait");
    assert_result(&run_against(&mesh, &line), 1, "was reverted");
}

#[test]
fn repeating_a_staged_change_reports_the_roll_out_that_is_still_active() {
    let node = staging_mesh(rollout(RolloutState::Paused, StageState::Running));
    node.changes(|script| {
        script.change.staged = false;
        script.change.result.as_mut().unwrap().changes[0].set_action(v1::Action::Unchanged);
    });
    let (_dir, file) = with_file(CLUSTER);
    let result = run_against(&node, &format!("apply -f {file} --rollout"));
    assert_result(&result, 1, "is paused in stage 1 of 2");
}

#[test]
fn each_steering_command_sends_its_action_and_status_marks_waiting_nodes() {
    let mesh = staging_mesh(rollout(RolloutState::Running, StageState::Running));
    for (line, action, version) in [
        ("rollout promote", SteerAction::Promote, 0),
        ("rollout promote --all-now", SteerAction::PromoteAll, 0),
        ("rollout pause", SteerAction::Pause, 0),
        ("rollout resume", SteerAction::Resume, 0),
        ("rollout abort 5", SteerAction::Abort, 5),
        ("config confirm 5", SteerAction::Confirm, 5),
    ] {
        let result = run_against(&mesh, &format!("{line} -o json"));
        assert_eq!(result.json()["rollout"]["state"], "running");
        let sent = mesh.changes(|script| script.steered.pop().unwrap());
        assert_eq!((sent.action(), sent.version), (action, version), "{line}");
    }
    let mut waiting = node("n1", v1::ConfigState::Synced, 4);
    waiting.set_role(v1::Role::Leader);
    let mut nodes = status(vec![waiting]);
    nodes.answered_by = "n1".into();
    mesh.script(|script| script.statuses = [nodes].into());
    let result = run_against(&mesh, "status");
    let summary = "version 5 is rolling out in stage 1 of 2 (one node: n2)\n";
    let text = result.text();
    assert!(
        text.contains("4 (waiting)") && text.ends_with(summary),
        "{text}"
    );
    assert!(
        run_against(&mesh, "rollout status")
            .text()
            .starts_with(summary)
    );
}

#[test]
fn the_history_shows_how_each_version_was_made_and_keeps_text_printable() {
    let node = mesh();
    let written = change::Version {
        number: 5,
        time_ms: 86_400_000,
        author: "ann@pc".into(),
        message: "Add \x1b[2J\nmore".into(),
        resources: created(5).changes,
        resource_count: 3,
        ..Default::default()
    };
    let reverted = change::Version {
        number: 6,
        author: "skein".into(),
        author_verified: true,
        origin: Origin::Revert.into(),
        restored_version: 4,
        reason: "all fail".into(),
        ..Default::default()
    };
    node.changes(|script| script.versions = vec![reverted, written]);
    let expected = "\
VERSION  TIME (UTC)           AUTHOR               CHANGES                         MESSAGE
6        1970-01-01 00:00:00  skein                -                               [automatic revert to 4: all fail]
5        1970-01-02 00:00:00  ann@pc (unverified)  created Cluster/api and 2 more  Add \\x1b[2J
";
    assert_eq!(run_against(&node, "config history").text(), expected);
    let listed = run_against(&node, "config history -o json").json();
    assert_eq!(listed["versions"][0]["origin"], "revert");
    assert_eq!(listed["versions"][1]["restored_version"], json!(null));
    let shown = run_against(&node, "config show 5");
    let diff = "created    Cluster/api\n    + kind: Cluster\n    + name: api\n1 created\n";
    let end = format!("message  Add \\x1b[2J\n         more\n\n{diff}");
    assert!(shown.text().ends_with(&end), "{}", shown.text());
    let full = run_against(&node, "config show 5 --full");
    assert!(
        full.text()
            .ends_with("#          more\nkind: Cluster\nname: api\n")
    );
    assert_result(&run_against(&node, "config show 9"), 4, "not kept");
    assert_eq!(run_against(&node, "config diff 4 5").text(), diff);
    for line in [
        "config diff",
        "config diff 4 -f a.yaml",
        "config diff a.yaml",
    ] {
        assert_result(&run_against(&node, line), 2, "");
    }
}

#[test]
fn an_edit_is_sent_or_kept_but_never_lost() {
    let node = mesh();
    let key = |name: &str| format!("/skein/config/default/Cluster/{name}");
    for (name, port) in [("api", 81), ("web", 82)] {
        let value = json!({"schema": 1, "kind": "Cluster", "name": name, "endpoints": [format!("10.0.0.1:{port}")]});
        node.script(|script| {
            script
                .keys
                .insert(key(name).into(), value.to_string().into())
        });
    }
    let temporary = tempfile::tempdir().unwrap();
    let edit = |editor: &str| {
        let mut command = skein(&["config", "edit", "--endpoints", &node.address.to_string()]);
        finish(
            command
                .env("VISUAL", editor)
                .env("TMPDIR", temporary.path()),
        )
    };
    let sent = || node.changes(|script| script.applied.pop().unwrap());
    for cancelling in ["true", ": >"] {
        assert_result(&edit(cancelling), 0, "");
        let request = sent();
        assert!(request.documents.is_empty() && request.deletes.is_empty());
    }
    assert_result(&edit("sed -i 's/name: web/name: www/'"), 0, "");
    let renamed = sent();
    assert_eq!(
        (renamed.documents.len(), &*renamed.deletes[0].name),
        (1, "web")
    );
    assert_eq!(renamed.options.unwrap().expected_config_revision, Some(5));
    assert_eq!(temporary.path().read_dir().unwrap().count(), 0);

    let put = format!("{} put {} changed", env!("CARGO_BIN_EXE_skein"), key("api"));
    let concurrent = format!("{put} --endpoints {} && sed -i s/:81/:91/", node.address);
    for (editor, code, problem, text) in [
        (
            "sed -i s/:81/:none/",
            3,
            "Cluster/api: endpoints[0]",
            ":none",
        ),
        ("f() { echo mine >>$1; false; }; f", 1, "failed", "mine"),
        (&concurrent, 3, "changed while you were editing", ":91"),
    ] {
        let result = edit(editor);
        assert_result(&result, code, problem);
        let (_, rest) = result.err.split_once("your text is in ").unwrap();
        let kept = fs::read_to_string(rest.lines().next().unwrap()).unwrap();
        assert!(kept.contains(text), "{kept}");
    }
}
