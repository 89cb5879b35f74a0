//! Widths, colours and progress on a pseudo-terminal.

use std::process::Command;

use control_api::v1::{self, ConfigState};

use super::tricky_node;
use crate::fake_changes::ChangeScript;
use crate::fake_node::{FakeNode, Script};
use crate::{CLUSTER, created, finish, node, run_against, skein, status, with_file};

const GREEN: &str = "\x1b[32m";
const RED: &str = "\x1b[31m";
const RESET: &str = "\x1b[0m";
const CLEAR_LINE: &str = "\r\x1b[K";

fn lacks_terminals() -> bool {
    testkit::cannot_run(
        Command::new("script").arg("--version"),
        "`script` is not in PATH",
    )
}

/// What `line` writes to both streams on a terminal. `variables` are assignments for the shell.
fn on_terminal(node: &FakeNode, columns: usize, variables: &str, line: &str) -> String {
    let model = skein::<&str>(&[]);
    let mut script = Command::new("script");
    for (name, value) in model.get_envs() {
        match value {
            Some(value) => script.env(name, value),
            None => script.env_remove(name),
        };
    }
    let binary = model.get_program().display();
    let command = format!("stty cols {columns}; {variables} '{binary}' {line}");
    script
        .args(["--quiet", "--return", "--command", &command, "/dev/null"])
        .env("SKEIN_ENDPOINTS", node.address.to_string())
        .env("SHELL", "/bin/sh")
        .env("TERM", "xterm")
        .env_remove("NO_COLOR");
    let result = finish(&mut script);
    assert_eq!(result.code, 0, "{}", result.text());
    result.text().replace("\r\n", "\n")
}

fn without_colour(text: &str) -> String {
    let codes = [GREEN, RED, RESET].iter();
    codes.fold(text.to_owned(), |text, code| text.replace(code, ""))
}

/// The second node has the name of a state.
fn two_nodes() -> FakeNode {
    let listener = |name: &str, bind: &str| v1::ListenerStatus {
        name: name.into(),
        bind: bind.into(),
        state: v1::ListenerState::Listening.into(),
        ..Default::default()
    };
    let first = v1::NodeStatus {
        addresses: Some(v1::Addresses {
            client: "first.example.test:2379".into(),
            ..Default::default()
        }),
        listeners: vec![
            listener("web", "0.0.0.0:8080"),
            listener("database", "0.0.0.0:5432"),
        ],
        store_fault:
            "the store stopped because its disk is full; free some space, and restart the node"
                .into(),
        ..node("first", ConfigState::Synced, 4)
    };
    let response = v1::StatusResponse {
        cluster_version: "0.6".into(),
        config_revision: 4,
        ..status(vec![first, node("SYNCED", ConfigState::Down, 3)])
    };
    FakeNode::start(Script {
        statuses: [response].into(),
        ..Script::default()
    })
}

#[test]
fn status_fits_the_terminal_and_breaks_no_word() {
    if lacks_terminals() {
        return;
    }
    let node = two_nodes();
    let piped = run_against(&node, "status");
    let (heading, rest) = piped.text().split_once('\n').unwrap();
    assert!(
        heading.contains("version 0.6, config revision 4"),
        "{heading}"
    );
    assert!(rest.contains("ZONE") && rest.lines().any(|line| line.len() > 80));
    for columns in [80, 40] {
        let text = on_terminal(&node, columns, "NO_COLOR=1", "status");
        assert!(text.lines().all(|line| line.len() <= columns), "{text}");
        assert!(
            !text.contains("ZONE") && !text.contains("revision"),
            "{text}"
        );
        let mut words = rest.lines().skip(1).flat_map(str::split_whitespace);
        assert!(
            words.all(|word| word == "-" || text.contains(word)),
            "{text}"
        );
    }
}

#[test]
fn states_and_diffs_have_colour_unless_it_is_turned_off() {
    if lacks_terminals() {
        return;
    }
    let node = two_nodes();
    let (_dir, file) = with_file(CLUSTER);
    let diff = format!("config diff -f {file}");
    let text = on_terminal(&node, 80, "", "status");
    assert!(text.contains(&format!("{RED}DOWN{RESET}")), "{text:?}");
    assert_eq!(text.matches(&format!("{GREEN}SYNCED")).count(), 1);
    let text = on_terminal(&node, 80, "NO_COLOR=", &diff);
    assert!(
        text.contains(&format!("{GREEN}+ name: api{RESET}")),
        "{text:?}"
    );
    assert_eq!(without_colour(&text), run_against(&node, &diff).text());
    for variables in ["NO_COLOR=1", "TERM=dumb"] {
        for line in ["status", &diff] {
            assert!(!on_terminal(&node, 80, variables, line).contains('\x1b'));
        }
    }
    for line in ["status -o json", "status -o yaml"] {
        assert_eq!(
            on_terminal(&node, 40, "", line),
            run_against(&node, line).text()
        );
    }
}

#[test]
fn text_from_a_node_stays_printable_among_colours() {
    if lacks_terminals() {
        return;
    }
    let node = tricky_node();
    let (_dir, file) = with_file(CLUSTER);
    for line in ["status".to_owned(), format!("config diff -f {file}")] {
        let text = without_colour(&on_terminal(&node, 40, "", &line));
        assert!(
            text.chars().all(|c| matches!(c, ' '..='~' | '\n')),
            "{text:?}"
        );
        assert!(text.contains("x1b") || text.contains("u001b"), "{text}");
    }
}

#[test]
fn a_wait_overwrites_its_progress_and_leaves_only_the_result() {
    if lacks_terminals() {
        return;
    }
    let start = || {
        let at = |a, b| {
            status(vec![
                node("a", ConfigState::Synced, a),
                node("b", ConfigState::Synced, b),
            ])
        };
        let script = Script {
            statuses: [at(4, 4), at(4, 4), at(4, 4), at(5, 4), at(5, 5)].into(),
            ..Script::default()
        };
        FakeNode::start_with_changes(script, ChangeScript::returning(created(5)))
    };
    let (_dir, file) = with_file(CLUSTER);
    let line = format!("apply -f {file} --wait");
    let steps = ["waiting for 2 of 2 nodes", "waiting for 1 of 2 nodes"];
    let text = on_terminal(&start(), 80, "", &line);
    let (progress, result) = text.rsplit_once(CLEAR_LINE).unwrap();
    assert_eq!(progress, format!("{CLEAR_LINE}{}", steps.join(CLEAR_LINE)));
    assert!(
        result.contains("\nconfig version 5: 1 created\n"),
        "{result}"
    );

    let log = format!("{}\n", steps.join("\n"));
    assert_eq!(run_against(&start(), &line).err, log);
    assert!(on_terminal(&start(), 80, "TERM=dumb", &line).starts_with(&log));
}

#[test]
fn a_value_is_escaped_on_a_terminal() {
    if lacks_terminals() {
        return;
    }
    let node = FakeNode::start(Script {
        keys: [("any".into(), super::TRICKY.into())].into(),
        ..Script::default()
    });
    for variables in ["", "TERM=dumb"] {
        let shown = on_terminal(&node, 80, variables, "get any");
        assert_eq!(shown, format!("{}\n", super::SHOWN));
    }
}
