//! The expiry of injected faults, across writes of their resource and restarts.

use crate::harness::{Mesh, get, real_timeouts, until};

const LISTENER: &str = "kind: Listener\nname: web\nbind: \":8080\"\nprotocol: http\n";
const KEY: &str = "/skein/config/default/VirtualHost/api";

/// A virtual host whose routes abort until their faults expire, and then respond with 200.
fn host(routes: &[(&str, &str)]) -> String {
    let mut yaml = "kind: VirtualHost\nname: api\ndomains: [\"*\"]\nroutes:\n".to_owned();
    for (path, lifetime) in routes {
        yaml += &format!(
            "- {{ match: {{ path: {path} }}, respond: {{ status: 200 }}, \
             filters: [{{ fault: {{ abort: {{ status: 503 }}, for: {lifetime} }} }}] }}\n"
        );
    }
    yaml
}

fn export(mesh: &Mesh) -> String {
    mesh.skein(&["config", "get", "VirtualHost/api"])
        .ok()
        .stdout
}

fn start_times(mesh: &Mesh) -> Vec<String> {
    let stored = export(mesh);
    let times = stored
        .lines()
        .filter_map(|line| line.split_once("started_at: "));
    times.map(|(_, time)| time.to_owned()).collect()
}

fn status(mesh: &Mesh, path: &str) -> Option<u16> {
    let response = get(mesh.nodes[0].address(8080), "a", path);
    response.ok().map(|response| response.status)
}

#[test]
fn a_fault_expires_once_and_only_new_settings_start_it_again() {
    real_timeouts();
    let mut mesh = Mesh::start(1);
    let yaml = host(&[("/long", "1h"), ("/short", "1s")]);
    mesh.apply(&format!("{LISTENER}---\n{yaml}"));
    let started = start_times(&mesh);
    assert_eq!(started.len(), 2);
    until("the short fault expires", || {
        status(&mesh, "/short") == Some(200)
    });

    for input in [&yaml, &export(&mesh)] {
        for command in [&["apply"][..], &["apply", "--dry-run"], &["config", "diff"]] {
            let arguments = [command, &["-f", "-"]].concat();
            let output = mesh
                .skein_with_input(&arguments, input.as_bytes())
                .ok()
                .stdout;
            assert!(output.starts_with("unchanged"), "{command:?}: {output}");
        }
    }
    // As an etcd client writes it.
    mesh.skein(&["put", KEY, &yaml]).ok();
    assert_eq!(start_times(&mesh), started);

    mesh.apply(&host(&[("/new", "1h"), ("/long", "1h"), ("/short", "1s")]));
    let inserted = start_times(&mesh);
    assert!(inserted[0] != started[0] && inserted[1..] == started);
    assert_eq!(status(&mesh, "/short"), Some(200));

    mesh.nodes[0].kill();
    mesh.nodes[0].start();
    until("the proxy serves again", || {
        status(&mesh, "/long") == Some(503)
    });
    assert_eq!(status(&mesh, "/short"), Some(200));
    mesh.wait_formed();
    assert_eq!(mesh.nodes[0].metric("skein_fault_active"), 2.0);

    mesh.apply(&export(&mesh).replace("for: 1s", "for: 2h"));
    assert_eq!(status(&mesh, "/short"), Some(503));
    let edited = start_times(&mesh);
    assert!(edited[..2] == inserted[..2] && edited[2] != inserted[2]);
}
