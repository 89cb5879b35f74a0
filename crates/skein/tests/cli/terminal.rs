//! Text from a node never reaches the terminal as control characters or as extra lines.

mod layout;

use control_api::v1;
use serde_json::json;
use tonic::Status;

use crate::fake_changes::ChangeScript;
use crate::fake_node::{FakeNode, Script};
use crate::{CLUSTER, CommandOutput, node, run_against, status, with_file};

const TRICKY: &str = "a\x1b[2J\u{9b}\u{202e}\r\nforged";
const SHOWN: &str = r"a\x1b[2J\xc2\x9b\xe2\x80\xae\r\nforged";

#[track_caller]
fn assert_printable(result: &CommandOutput) -> String {
    let all = format!("{}{}", result.text(), result.err);
    let is_printable = |c| matches!(c, ' '..='~' | '\n' | '\t');
    assert!(all.chars().all(is_printable), "{all:?}");
    assert!(all.contains("forged"), "{all}");
    let is_forged = |line: &str| line.trim_start().starts_with("forged");
    assert!(!all.lines().any(is_forged), "{all}");
    all
}

fn tricky_node() -> FakeNode {
    let described = v1::NodeStatus {
        zone: TRICKY.into(),
        store_fault: TRICKY.into(),
        ..node(TRICKY, v1::ConfigState::Synced, 1)
    };
    let explanation = json!({
        "config_revision": 5, "method": "GET", "host": TRICKY, "path": "/x", "listener": null,
        "virtual_host": null, "tried": [], "omitted_routes": 0, "chosen": null, "outcome": TRICKY,
    });
    let graph = json!({
        "nodes": [{"id": TRICKY, "kind": "route", "label": TRICKY}],
        "edges": [],
    });
    let resource = json!({"kind": "Cluster", "name": "api", "service": TRICKY}).to_string();
    let keys = [
        (format!("k/{TRICKY}"), TRICKY.to_owned()),
        ("/skein/config/default/Cluster/api".to_owned(), resource),
    ];
    let script = Script {
        statuses: [status(vec![described])].into(),
        explain: explanation.to_string().into(),
        graph: graph.to_string().into(),
        keys: keys.map(|(key, value)| (key.into(), value.into())).into(),
        ..Script::default()
    };
    let refusing = ChangeScript::refusing(Status::permission_denied(TRICKY));
    FakeNode::start_with_changes(script, refusing)
}

#[test]
fn every_form_of_output_is_printable() {
    let node = tricky_node();
    let (_dir, file) = with_file(CLUSTER);
    let apply = format!("apply -f {file}");
    for line in ["status", "explain /x", "graph", "get k/ --prefix", &apply] {
        let all = assert_printable(&run_against(&node, line));
        assert!(all.contains(SHOWN), "{line}: {all}");
        assert_printable(&run_against(&node, &format!("{line} -o json")));
    }
    let diff = format!("config diff -f {file}");
    for line in [
        "graph --format dot",
        "graph --format mermaid",
        "config export",
        &diff,
    ] {
        assert_printable(&run_against(&node, line));
    }
    assert_eq!(
        run_against(&node, "status -o json").json()["nodes"][0]["zone"],
        TRICKY
    );
}

#[test]
fn a_script_gets_a_value_unchanged() {
    const HEBREW: &str = "\u{200f}\u{5d0}\tone\ntwo";
    let keys = [("text", HEBREW), ("any", TRICKY)];
    let node = FakeNode::start(Script {
        keys: keys.map(|(key, value)| (key.into(), value.into())).into(),
        ..Script::default()
    });
    assert_eq!(run_against(&node, "get text").text(), format!("{HEBREW}\n"));
    for line in ["get any", "get any --print-value-only"] {
        assert_eq!(run_against(&node, line).text(), format!("{TRICKY}\n"));
    }
}
