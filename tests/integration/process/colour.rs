//! When a node's log has colour.

use std::process::Command;

use crate::harness::{Mesh, until};

/// The start of the log of a node on a terminal. `variables` are assignments for the shell.
fn log_on_terminal(variables: &str) -> String {
    let mut mesh = Mesh::prepare(1);
    let node = &mut mesh.nodes[0];
    // `script` takes the shell's process id, and the node exits with it.
    node.start_after(&format!(
        "unset NO_COLOR; export SHELL=/bin/sh TERM=xterm SKEIN_PARENT_PID=$$ {variables}; \
         exec script --quiet --flush --command \"exec '$0' $*\" /dev/null >&2"
    ));
    until("the node logs", || node.log().contains("INFO"));
    node.log()
}

#[test]
fn the_log_has_colour_unless_that_is_disabled_or_the_terminal_is_dumb() {
    let mut script = Command::new("script");
    if testkit::cannot_run(script.arg("--version"), "`script` is not in PATH") {
        return;
    }
    for (variables, has_colour) in [
        ("", true),
        ("NO_COLOR=", true),
        ("NO_COLOR=1", false),
        ("TERM=dumb", false),
    ] {
        let log = log_on_terminal(variables);
        assert_eq!(log.contains('\x1b'), has_colour, "{variables}: {log:?}");
    }
}
