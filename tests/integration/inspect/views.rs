//! The views, as the dashboard reads them from the admin port, and who may query them.

use std::time::{Duration, SystemTime};

use mesh_report::view::{
    Certificates, Config, Diff, EndpointState, Endpoints, Errors, Explain, Health, History,
    Overview, Rollouts, Top, TrafficGraph, Version,
};
use serde::de::DeserializeOwned;

use crate::harness::{
    Authority, Connection, Mesh, Node, Response, SecureMesh, Upstream, get, real_timeouts, until,
    until_some,
};

/// Without credentials, the dashboard is served only for a host that DNS cannot rebind.
fn fetch(node: &Node, query: &str) -> Response {
    let path = format!("/ui/api/{query}");
    let response = match node.credentials().join("identity.json").exists() {
        true => node.admin(&path),
        false => get(node.address(9901), "localhost", &path).ok(),
    };
    response.expect("a response")
}

#[track_caller]
fn view<T: DeserializeOwned>(node: &Node, query: &str) -> T {
    let response = fetch(node, query);
    assert_eq!(response.status, 200, "{query}: {}", response.body);
    serde_json::from_str(&response.body).expect("a view")
}

/// Polls a view until it meets `condition`.
fn view_when<T: DeserializeOwned>(node: &Node, query: &str, condition: impl Fn(&T) -> bool) -> T {
    until_some(query, || Some(view(node, query)).filter(&condition))
}

#[track_caller]
fn assert_refused(node: &Node, query: &str, status: u16, message: &str) {
    let response = fetch(node, query);
    assert_eq!(response.status, status, "{query}: {}", response.body);
    assert!(response.body.contains(message), "{}", response.body);
}

fn status_of(node: &Node, path: &str) -> u16 {
    let response = get(node.address(8080), "shop", path);
    response.expect("a response").status
}

/// A cluster with a sick endpoint, one that is dead, and a TCP listener that only n3 runs.
fn shop(mesh: &Mesh, well: &Upstream, sick: &Upstream) -> String {
    let (well, sick, dead) = (well.address, sick.address, mesh.subnet.ip(102));
    format!(
        "{{kind: Listener, name: web, bind: ':8080', protocol: http}}\n---\n\
         {{kind: Listener, name: raw, bind: ':9000', protocol: tcp, to: far, nodes: [n3]}}\n---\n\
         {{kind: VirtualHost, name: shop, domains: ['*'], routes: [\
           {{name: cart, match: {{path_prefix: /cart}}, to: dead}}, {{to: api}}]}}\n---\n\
         {{kind: Cluster, name: api, endpoints: ['{well}', '{sick}'], \
           probe: {{http: /healthz, every: 300ms}}}}\n---\n\
         {{kind: Cluster, name: dead, endpoints: ['{dead}:80']}}\n---\n\
         {{kind: Cluster, name: far, endpoints: ['{well}'], nodes: [n3]}}\n"
    )
}

#[test]
fn one_node_shows_the_whole_mesh_even_without_a_quorum() {
    real_timeouts();
    let mut mesh = Mesh::start(3);
    let well = Upstream::start("well", (mesh.subnet.ip(100), 0));
    let sick = Upstream::start("sick", (mesh.subnet.ip(101), 0));
    sick.fail_health_checks();
    mesh.apply(&shop(&mesh, &well, &sick));
    let [n1, n2, n3] = &mesh.nodes[..] else {
        unreachable!()
    };

    let endpoints = view_when(n1, "endpoints", |it: &Endpoints| {
        let first = it.endpoints.first();
        first.is_some_and(|it| it.state == EndpointState::Unhealthy && it.probes.len() == 3)
    });
    assert_eq!(endpoints.endpoints[0].address, sick.address.to_string());
    assert_eq!(endpoints.counts.total(), 4, "with the cluster of n3");

    let graph = view_when(n1, "graph?show=active", |graph: &TrafficGraph| {
        assert_eq!([status_of(n2, "/"), status_of(n2, "/cart?a=b")], [200, 503]);
        let mut tcp = Connection::open(n3.address(9000)).expect("a connection");
        tcp.get("any", "/").expect("a response");
        let has = |id| graph.nodes.iter().any(|node| node.id == id);
        let ids = [
            "cluster:default/api",
            "cluster:default/dead",
            "cluster:default/far",
        ];
        ids.into_iter().all(has)
    });
    let edge = |from: &str| graph.edges.iter().find(|it| it.from == from).expect(from);
    assert_eq!(edge("route:default/shop/0").health, Health::Failing);
    assert_eq!(edge("route:default/shop/1").health, Health::Healthy);
    assert_eq!(edge("listener:default/raw").to, "cluster:default/far");
    let top: Top = view(n1, "top?sort=errors&limit=1");
    assert_eq!((&*top.rows[0].name, top.omitted), ("shop cart", 1));
    assert_eq!(view::<Top>(n1, "top?node=n1").rows, []);
    let expected = format!(
        "Cluster/api: 1 of 2 endpoints is down: {}: status 503 (from n1, n2, n3)",
        sick.address
    );
    let overview = view_when(n1, "overview", |it: &Overview| {
        let mut problems = it.problems.iter().map(|it| &it.message);
        !it.history.is_empty() && problems.any(|it| *it == expected)
    });
    assert_eq!((overview.listeners, overview.clusters), (2, 3));
    failed_requests_can_be_found(n1);
    bad_queries_are_refused(n1);

    mesh.nodes[1].kill();
    mesh.nodes[2].kill();
    let n1 = &mesh.nodes[0];
    let overview = view_when(n1, "overview", |it: &Overview| {
        let is_listed = it.problems.iter().any(|it| it.code == "no-quorum");
        !it.has_quorum && it.origin.missing.len() == 2 && is_listed
    });
    assert!(overview.problems[0].message.contains("no quorum"));
    assert_eq!(view::<History>(n1, "history").versions.len(), 1);
    let explained: Explain = view(n1, "explain?url=/cart&header=x-a:+b&method=");
    assert!(explained.text.contains("dead"), "{}", explained.text);
}

fn failed_requests_can_be_found(node: &Node) {
    let errors: Errors = view(node, "errors?status=5xx&cluster=dead&search=CART");
    let row = &errors.requests[0];
    assert_eq!((&*row.node, &*row.path, row.status), ("n2", "/cart", 503));
    let found: Errors = view(node, &format!("errors?request_id={}", row.request_id));
    assert_eq!(found.requests, std::slice::from_ref(row));
    assert_eq!(view::<Errors>(node, "errors?status=404").requests, []);
}

fn bad_queries_are_refused(node: &Node) {
    for (query, status, message) in [
        ("grpah", 404, "use one of overview, graph"),
        ("graph?serach=a", 400, "unknown parameter"),
        ("graph?focus=a", 404, "no node with this id"),
        ("top?by=color", 400, "use node, listener"),
        ("top?node=n9", 404, "no node with this name"),
        ("endpoints?cluster=none", 404, "has this cluster"),
        ("errors?status=9xx", 400, "invalid `status`"),
        ("version?version=-1", 400, "whole number"),
        ("diff?from=99", 404, "does not exist"),
        ("config?resource=a", 404, "no such resource"),
        ("explain?url=ftp://a", 400, "is not a URL"),
    ] {
        assert_refused(node, query, status, message);
    }
}

#[test]
fn config_views_show_changes_and_certificates_but_no_private_key() {
    let mesh = Mesh::start(1);
    let node = &mesh.nodes[0];
    let pair = Authority::new(mesh.dir.path(), "ca").issue_with("shop", &[node.ip], |it| {
        it.not_after = (SystemTime::now() + Duration::from_secs(3600)).into();
    });
    let cluster = |port| {
        format!(
            "{{kind: Cluster, name: a, endpoints: ['{}:{port}']}}",
            node.ip
        )
    };
    mesh.apply(&format!(
        "{}\n---\n{}\n---\n\
         {{kind: Listener, name: own, bind: ':8443', protocol: http, \
           tls: {{certificates: [shop]}}}}\n---\n\
         {{kind: Listener, name: auto, bind: ':9443', protocol: http, tls: internal}}\n---\n\
         {{kind: VirtualHost, name: a, domains: [a.test], routes: [{{to: a}}]}}",
        pair.secret("shop"),
        cluster(81)
    ));
    let flags = ["-m", "Move a", "--owner", "git", "--confirm-within", "10m"];
    mesh.try_apply(&cluster(82), &flags).ok();

    let history: History = view(node, "history?limit=1");
    let newest = history.current;
    assert!(history.has_more && history.versions[0].message == "Move a");
    let version: Version = view(node, &format!("version?version={newest}"));
    let first = version.previous.expect("an earlier version");
    let diff: Diff = view(node, &format!("diff?from={first}"));
    assert_eq!(diff.changes, version.summary.changes);
    let lines = diff.changes[0].diff.as_ref().expect("a diff");
    assert!(lines.contains("+owner: git"), "{lines}");
    let config: Config = view(node, "config?kind=cluster");
    assert_eq!(config.resources[0].owner.as_deref(), Some("git"));
    let old = format!("config?version={first}&resource=Cluster/default/a");
    let old: Config = view(node, &old);
    assert!(old.document.expect("a document").contains(":81"));
    for query in [
        format!("version?version={first}"),
        "config?resource=Secret/default/shop".to_owned(),
    ] {
        let text = view::<serde_json::Value>(node, &query).to_string();
        assert!(text.contains("private_key: (not shown)") && !text.contains("sealed:"));
    }
    an_expiring_certificate_is_a_problem(node);

    let waiting = view::<Rollouts>(node, "rollouts").current.expect("active");
    assert!(waiting.state == "confirming" && waiting.confirm_by_ms.is_some());
    mesh.skein(&["rollout", "abort"]).ok();
    let ended = view_when(node, "rollouts", |it: &Rollouts| it.current.is_none());
    assert_eq!(ended.finished[0].state, "aborted");
    let overview: Overview = view(node, "overview");
    let undo = overview.last_change.map(|it| it.version);
    assert_eq!(overview.rollout.and_then(|it| it.reverted_by), undo);
    only_readers_of_the_whole_config_may_query(&mesh);
}

fn an_expiring_certificate_is_a_problem(node: &Node) {
    view_when(node, "certificates", |it: &Certificates| {
        let rows = it.certificates.iter();
        let rows = rows.map(|it| format!("{} {} {}", it.kind, it.name, it.state));
        rows.eq(["secret shop expiring", "managed a.test valid"])
    });
    view_when(node, "overview", |it: &Overview| {
        let problems = it.problems.iter().map(|it| (&*it.code, &*it.subject));
        problems.eq([("certificate-expiring", "shop")])
    });
}

fn only_readers_of_the_whole_config_may_query(mesh: &Mesh) {
    for command in [
        "user add root --new-password r00t",
        "user grant-role root root",
        "user add ann --new-password 4nn",
        "auth enable",
    ] {
        mesh.skein(&Vec::from_iter(command.split(' '))).ok();
    }
    mesh.skein(&["endpoints"]).exits(1);
    let denied = mesh.skein(&["endpoints", "--user", "ann:4nn"]).exits(1);
    assert!(
        denied.stderr.contains("permission denied"),
        "{}",
        denied.stderr
    );
    mesh.skein(&["endpoints", "--user", "root:r00t"]).ok();
}

#[test]
fn a_viewer_sees_an_agent_that_itself_sees_nothing() {
    real_timeouts();
    let mut mesh = SecureMesh::start(1);
    let agent = mesh.add_agent(&[]);
    let upstream = Upstream::start("all", (mesh.subnet.ip(100), 0));
    mesh.apply(&upstream.config());
    let (server, agent) = (&mesh.nodes[0], &mesh.nodes[agent]);
    until("the agent's traffic is on the overview", || {
        assert_eq!(status_of(agent, "/"), 200);
        let row = view::<Overview>(server, "overview").nodes.remove(1);
        row.role == "agent" && row.traffic.is_some_and(|it| !it.is_idle())
    });
    let certificates: Certificates = view(server, "certificates");
    let rows = certificates.certificates.iter();
    let mut rows: Vec<_> = rows.map(|it| format!("{} {}", it.name, it.state)).collect();
    rows.sort();
    assert_eq!(rows, ["built-in CA valid", "n1 valid", "n2 valid"]);

    let listed = mesh.login("viewer").skein(&["endpoints"]).ok().stdout;
    assert!(listed.contains(&upstream.address.to_string()), "{listed}");
    assert_refused(agent, "overview", 503, "run `skein ui`");
    agent.skein(&["endpoints"]).exits(1);
    let anonymous = get(server.address(9901), "localhost", "/ui/api/overview");
    assert_eq!(anonymous.expect("a response").status, 403);
}
