//! The role `monitor` sees metrics and status, but no keys and no config.

use mesh_report::view::ViewName;

use crate::harness::{Lines, Login, SecureMesh, get, https_get, until};
use crate::identity::access::{Client, words};

const CONFIG: &str = r#"
{ kind: Listener, name: web, bind: ":8080", protocol: http }
---
kind: VirtualHost
name: shop
domains: ["*"]
routes:
  - match: { query: [{ name: key, exact: hunter2 }] }
    respond: { status: 200, body: hunter2 }
"#;

#[test]
fn a_monitor_sees_the_status_but_no_key_or_config() {
    let mesh = SecureMesh::start(1);
    let (node, monitor) = (&mesh.nodes[0], mesh.login("monitor"));
    mesh.apply(CONFIG);
    mesh.skein(&words("put a hunter2")).ok();
    get(node.address(8080), "shop", "/hunter2").unwrap();

    let status = monitor.skein(&words("status -o json")).ok().json();
    assert_eq!(status["voters"], 1);
    assert_eq!(status["failure_tolerance"], 0);
    assert!(monitor.skein(&["doctor"]).stdout.contains("quorum"));
    for command in ["member list", "top -o json", "events", "endpoints"] {
        monitor.skein(&words(command)).ok();
    }
    for command in [
        "get a",
        "put a b",
        "config export",
        "config history",
        "errors",
        "token list",
    ] {
        let denied = monitor.skein(&words(command)).stderr;
        assert!(denied.contains("role monitor"), "{command}: {denied}");
    }
    let client = Client::of(node, Some(monitor.credentials()));
    for method in ["kv/range", "kv/txn", "watch", "maintenance/snapshot"] {
        assert_eq!(client.post(&format!("/v3/{method}"), "{}"), Some(403));
    }
    let alarm = r#"{"action": "ACTIVATE", "alarm": "NOSPACE"}"#;
    assert_eq!(client.post("/v3/maintenance/alarm", alarm), Some(403));
    assert_eq!(client.get(2379, "/metrics"), Some(200));
    let pages = ["/metrics", "/status", "/ui/", "/config_dump"];
    assert_eq!(
        pages.map(|path| client.get(9901, path).unwrap()),
        [200, 200, 200, 403]
    );

    check_views(&mesh, &monitor);
    monitor.skein(&["logout"]).ok();
}

/// Checks every view on the admin port and through `skein ui`.
fn check_views(mesh: &SecureMesh, monitor: &Login) {
    let node = &mesh.nodes[0];
    let ui = Lines::spawn(monitor.command().args(["ui", "--no-open"]));
    let url = ui.next();
    let (address, prefix) = url.trim_start_matches("http://").split_once('/').unwrap();
    let fetch = |view: &str| {
        let path = format!("/ui/api/{view}");
        [
            https_get(node.address(9901), &monitor.credentials(), &path).unwrap(),
            get(
                address.parse().unwrap(),
                address,
                &format!("/{prefix}api/{view}"),
            )
            .unwrap(),
        ]
    };
    let denied = words("graph services errors config history version diff impact explain");
    for view in ViewName::ALL.map(ViewName::as_str) {
        for response in fetch(view) {
            let is_denied = denied.contains(&view);
            assert_eq!(response.status, if is_denied { 403 } else { 200 }, "{view}");
            assert_eq!(response.body.contains("role monitor"), is_denied, "{view}");
            assert!(!response.body.contains("hunter2"), "{}", response.body);
        }
    }
    // `top` lists only routes with recent traffic.
    let send = || get(node.address(8080), "shop", "/?key=hunter2").unwrap();
    let search = "top?search=hunter";
    until(
        "the route is listed, with its condition for a server",
        || {
            assert_eq!(send().status, 200);
            let listed = fetch("top?details=true").map(|response| response.body);
            assert!(!listed.concat().contains("hunter2"), "{listed:?}");
            for found in fetch(search) {
                assert!(!found.body.contains("shop"), "{}", found.body);
            }
            let full = node.admin(&format!("/ui/api/{search}")).unwrap();
            full.body.contains("hunter2") && listed.iter().all(|body| body.contains("shop"))
        },
    );
}
