//! Applying config from the command line: a change is accepted or refused atomically.

use std::collections::BTreeSet;

use serde_json::Value;
use store_api::mvccpb::KeyValue;

use crate::harness::{Mesh, Traffic, Upstream, get, request, skein, until};

/// A listener, a host and a cluster with this endpoint.
fn shop(upstream: &Upstream) -> String {
    format!(
        "kind: Listener\nname: web\nbind: \":8080\"\nprotocol: http\n---\n{SHOP}---\n{}",
        cluster("one", upstream)
    )
}

/// The virtual host alone.
const SHOP: &str = "kind: VirtualHost\nname: shop\ndomains: [\"*\"]\nroutes: [{ to: one }]\n";

fn cluster(name: &str, upstream: &Upstream) -> String {
    format!(
        "kind: Cluster\nname: {name}\nendpoints: [\"{}\"]\n",
        upstream.address
    )
}

/// Returns the config revision and all stored resources.
fn stored(mesh: &Mesh) -> (u64, Vec<KeyValue>) {
    let rows = mesh.nodes[0].list("/skein/config/");
    let status = mesh.nodes[0].overview().expect("a status");
    (status["config_revision"].as_u64().expect("a number"), rows)
}

fn actions(report: &Value) -> Vec<(String, String)> {
    let text = |value: &Value| value.as_str().expect("a text").to_owned();
    let changes = report["changes"].as_array().expect("changes");
    changes
        .iter()
        .map(|change| (text(&change["name"]), text(&change["action"])))
        .collect()
}

#[test]
fn config_is_exported_previewed_applied_and_deleted() {
    let mesh = Mesh::start(1);
    let upstream = Upstream::start("one", (mesh.subnet.ip(100), 8000));
    mesh.apply(&shop(&upstream));
    applying_an_export_changes_nothing(&mesh);
    a_dry_run_and_a_diff_show_the_change_without_making_it(&mesh, &upstream);
    applies_from_a_file_a_directory_and_stdin(&mesh, &upstream);
    a_resource_can_be_deleted_only_when_unreferenced(&mesh);
}

fn applies_from_a_file_a_directory_and_stdin(mesh: &Mesh, upstream: &Upstream) {
    let directory = mesh.dir.path().join("config");
    std::fs::create_dir_all(directory.join("below")).unwrap();
    std::fs::write(directory.join("a.yaml"), cluster("from-yaml", upstream)).unwrap();
    let json = format!(
        r#"{{"kind":"Cluster","name":"from-json","endpoints":["{}"]}}"#,
        upstream.address
    );
    std::fs::write(directory.join("below/b.json"), json).unwrap();
    std::fs::write(directory.join(".hidden.yaml"), "not: config").unwrap();
    std::fs::write(directory.join("notes.txt"), "not config").unwrap();
    let directory = directory.to_str().unwrap();
    let applied = mesh
        .skein(&["apply", "-f", directory, "--wait", "-o", "json"])
        .ok();
    let created = |name: &str| (name.to_owned(), "created".to_owned());
    assert_eq!(
        actions(&applied.json()),
        [created("from-json"), created("from-yaml")]
    );

    let piped = cluster("from-stdin", upstream);
    let applied = mesh.skein_with_input(&["apply", "-f", "-", "-o", "json"], piped.as_bytes());
    assert_eq!(actions(&applied.ok().json()), [created("from-stdin")]);

    let listed = mesh
        .skein(&["config", "list", "cluster", "-o", "json"])
        .ok()
        .json();
    let names = listed["resources"].as_array().unwrap().iter();
    let names: Vec<_> = names.map(|item| item["name"].as_str().unwrap()).collect();
    assert_eq!(names, ["from-json", "from-stdin", "from-yaml", "one"]);

    let resource = mesh
        .skein(&["config", "get", "Cluster", "from-json", "-o", "json"])
        .ok()
        .json();
    assert_eq!(resource["resource"]["kind"], "Cluster");
    assert_eq!(
        resource["resource"]["endpoints"][0],
        upstream.address.to_string()
    );
    assert_eq!(resource["key"], "/skein/config/default/Cluster/from-json");
    mesh.skein(&["config", "get", "Cluster", "none"]).exits(4);
}

fn applying_an_export_changes_nothing(mesh: &Mesh) {
    let before = stored(mesh);
    let exported = mesh.skein(&["config", "export"]).ok().stdout;
    let again = mesh.skein_with_input(&["apply", "-f", "-", "-o", "json"], exported.as_bytes());
    let again = again.ok().json();
    assert_eq!(again["summary"]["unchanged"], 3, "{again}");
    assert_eq!(
        stored(mesh),
        before,
        "nothing changed, so nothing was written"
    );
    let diff = mesh.skein_with_input(
        &["config", "diff", "-f", "-", "-o", "json"],
        exported.as_bytes(),
    );
    assert_eq!(diff.ok().json()["summary"]["changed"], 0);
    let file = mesh.dir.path().join("exported.yaml");
    std::fs::write(&file, exported).unwrap();
    skein(&["config", "validate", "-f", file.to_str().unwrap()]).ok();
}

fn a_dry_run_and_a_diff_show_the_change_without_making_it(mesh: &Mesh, upstream: &Upstream) {
    let before = stored(mesh);
    let change = format!("{}balance: random\n", cluster("one", upstream));
    let file = mesh.dir.path().join("change.yaml");
    std::fs::write(&file, &change).unwrap();
    let file = file.to_str().unwrap();
    for command in [
        &["apply", "--dry-run", "-f", file][..],
        &["config", "diff", "-f", file],
    ] {
        let output = mesh.skein(command).ok();
        assert!(
            output.stdout.contains("balance") && output.stdout.contains("random"),
            "{}",
            output.stdout
        );
        let json = mesh.skein(&[command, &["-o", "json"]].concat()).ok().json();
        assert_eq!(json["summary"]["changed"], 1, "{json}");
        assert_eq!(stored(mesh), before, "{command:?}");
    }
    // A dry run is validated like a real change.
    let dangling = SHOP.replace("to: one", "to: nowhere");
    let refused = mesh.try_apply(&dangling, &["--dry-run"]).exits(3);
    assert!(refused.stderr.contains("nowhere"), "{}", refused.stderr);
    assert_eq!(stored(mesh), before);
}

fn a_resource_can_be_deleted_only_when_unreferenced(mesh: &Mesh) {
    let before = stored(mesh);
    let refused = mesh
        .skein(&["config", "delete", "Cluster", "one"])
        .exits(3)
        .stderr;
    for part in ["VirtualHost/shop", "routes[0].to", "Cluster `one`"] {
        assert!(refused.contains(part), "{part} is not in {refused}");
    }
    assert_eq!(stored(mesh), before);

    mesh.skein(&["config", "delete", "VirtualHost", "shop"])
        .ok();
    mesh.skein(&["config", "delete", "Cluster", "one"]).ok();
    mesh.skein(&["config", "delete", "Cluster", "one"]).exits(4);
    until("the route is gone from the proxy", || {
        get(mesh.nodes[0].address(8080), "any", "/").is_ok_and(|response| response.status == 404)
    });
    mesh.skein(&["config", "delete", "Listener", "web"]).ok();
    until("the listener is closed", || {
        get(mesh.nodes[0].address(8080), "any", "/").is_err()
    });
}

/// An invalid document, and the texts that its error must contain.
struct Bad {
    case: &'static str,
    text: String,
    expected: &'static [&'static str],
}

fn bad(case: &'static str, text: &str, expected: &'static [&'static str]) -> Bad {
    let text = text.to_owned();
    Bad {
        case,
        text,
        expected,
    }
}

fn bad_documents(upstream: &Upstream) -> Vec<Bad> {
    let document = cluster("one", upstream);
    vec![
        bad(
            "an unknown field",
            &format!("{document}probes: {{ tcp: true }}\n"),
            &["Cluster/one", "probes", "did you mean `probe`?"],
        ),
        bad(
            "a dangling cluster",
            &SHOP.replace("to: one", "to: nowhere"),
            &[
                "VirtualHost/shop",
                "routes[0].to",
                "`nowhere`",
                "add a Cluster with this name",
            ],
        ),
        bad(
            "a port conflict",
            "kind: Listener\nname: two\nbind: \":8080\"\nprotocol: http\n",
            &[
                "Listener/two",
                "bind",
                "is taken by Listener/web",
                "use another port",
            ],
        ),
        bad(
            "a failing expectation",
            &format!("{SHOP}expect: [{{ get: /, status: 404 }}]\n"),
            &["VirtualHost/shop", "expect[0]", "fix the routes"],
        ),
        bad(
            "ten megabytes",
            &format!(
                "{document}annotations: {{ note: {} }}\n",
                "x".repeat(10 << 20)
            ),
            &[".yaml", "limit of 8 MiB", "split it"],
        ),
        bad(
            "deep nesting",
            &format!(
                "kind: Cluster\nname: one\nendpoints: {}{}\n",
                "[".repeat(5000),
                "]".repeat(5000)
            ),
            &[".yaml", "not valid YAML", ":3:"],
        ),
        bad(
            "a wrong type",
            "kind: Cluster\nname: one\nendpoints: 7\n",
            &["Cluster/one", "endpoints", "use a list", ".yaml:3:"],
        ),
        bad(
            "two documents for one name",
            &format!("{document}---\n{document}"),
            &["Cluster/one", "twice", "remove one"],
        ),
        bad(
            "good beside bad",
            &format!(
                "{}---\n{}",
                cluster("good", upstream),
                SHOP.replace("to: one", "to: bad")
            ),
            &["VirtualHost/shop", "routes[0].to", "`bad`"],
        ),
    ]
}

#[test]
fn invalid_config_is_refused_however_it_is_written() {
    let mesh = Mesh::start(1);
    let upstream = Upstream::start("one", (mesh.subnet.ip(100), 8000));
    mesh.apply(&shop(&upstream));
    invalid_config_is_refused_with_a_remedy_and_changes_nothing(&mesh, &upstream);
    the_leader_refuses_invalid_config_written_with_put(&mesh, &upstream);
}

fn invalid_config_is_refused_with_a_remedy_and_changes_nothing(mesh: &Mesh, upstream: &Upstream) {
    let before = stored(mesh);
    let traffic = Traffic::start_light(&mesh.addresses(8080), "shop.test");
    for bad in bad_documents(upstream) {
        for more in [&[][..], &["--dry-run"]] {
            let refused = mesh.try_apply(&bad.text, more).exits(3).stderr;
            for part in bad.expected {
                assert!(
                    refused.contains(part),
                    "{}: {part} is not in {refused}",
                    bad.case
                );
            }
            assert_eq!(stored(mesh), before, "{}", bad.case);
        }
    }
    traffic.wait_for(20);
    traffic.stop_without_failures();
}

const ONE_KEY: &str = "/skein/config/default/Cluster/one";

/// The stored value of the cluster.
fn one_value(upstream: &Upstream) -> String {
    let address = upstream.address;
    format!(
        r#"{{"schema":1,"kind":"Cluster","namespace":"default","name":"one","endpoints":["{address}"]}}"#
    )
}

/// Invalid keys and values, for writing with `put`.
fn bad_values(upstream: &Upstream) -> Vec<(&'static str, Bad)> {
    let good = one_value(upstream);
    let endpoints = format!("[\"{}\"]", upstream.address);
    let nested = format!("{}{}", "[".repeat(50_000), "]".repeat(50_000));
    let of_one = [
        bad(
            "an unknown field",
            &good.replace("\"endpoints\"", "\"endpoint\":1,\"endpoints\""),
            &["Cluster/one", "unknown field `endpoint`", "`endpoints"],
        ),
        bad(
            "a wrong type",
            &good.replace(&endpoints, "7"),
            &["Cluster/one", "endpoints", "use a list"],
        ),
        bad(
            "deep nesting",
            &good.replace(&endpoints, &nested),
            &["Cluster/one"],
        ),
        bad("not JSON at all", "\u{1}\u{2}{{{", &["Cluster/one"]),
        bad("nothing at all", "", &["Cluster/one"]),
        bad(
            "a name that differs from the key",
            &good.replace("\"one\"", "\"two\""),
            &["one", "two"],
        ),
    ];
    let elsewhere = [
        (
            "/skein/config/nonsense",
            bad(
                "a key that is not a resource",
                &good,
                &["/skein/config/nonsense"],
            ),
        ),
        (
            "/skein/config/default/Gateway/one",
            bad("no kind", &good.replace("Cluster", "Gateway"), &["Gateway"]),
        ),
        ("/skein/mesh", bad("a reserved key", &good, &["/skein/"])),
    ];
    let of_one = of_one.into_iter().map(|bad| (ONE_KEY, bad));
    of_one.chain(elsewhere).collect()
}

/// Writes that bypass `skein apply` are validated by the leader.
fn the_leader_refuses_invalid_config_written_with_put(mesh: &Mesh, upstream: &Upstream) {
    let before = stored(mesh);
    let traffic = Traffic::start_light(&mesh.addresses(8080), "shop.test");
    let put = |key, value: &str| mesh.skein_with_input(&["put", key, "-"], value.as_bytes());
    for (key, bad) in bad_values(upstream) {
        let refused = put(key, &bad.text).exits(3).stderr;
        for part in bad.expected {
            let what = bad.case;
            assert!(refused.contains(part), "{what}: {part} is not in {refused}");
        }
        assert_eq!(stored(mesh), before, "{}", bad.case);
    }
    // As in etcd, an oversized value returns an error instead of closing the connection.
    let refused = put(ONE_KEY, &"x".repeat(10 << 20)).exits(1).stderr;
    assert!(refused.contains("larger than max"), "{refused}");
    assert_eq!(stored(mesh), before);
    // A range delete of referenced resources is refused too.
    let refused = mesh.skein(&["del", "/skein/config/default/Cluster/", "--prefix"]);
    let refused = refused.exits(3).stderr;
    assert!(refused.contains("VirtualHost/shop"), "{refused}");
    assert_eq!(stored(mesh), before);
    traffic.wait_for(20);
    traffic.stop_without_failures();
    // Valid values are still accepted.
    let good = one_value(upstream);
    let better = good.replace("\"endpoints\"", "\"balance\":\"random\",\"endpoints\"");
    put(ONE_KEY, &better).ok();
    assert_eq!(stored(mesh).0, before.0 + 1);
    // YAML is accepted too, and stored as canonical JSON.
    let yaml = format!(
        "endpoints: [{}]\nconnect_timeout: 0.25s\n",
        upstream.address
    );
    put(ONE_KEY, &yaml).ok();
    let value = mesh.skein(&["get", ONE_KEY]).ok().stdout;
    assert!(value.contains(r#""connect_timeout":"250ms""#), "{value}");
}

#[test]
fn three_nodes_follow_selectors_and_take_concurrent_changes() {
    let mesh = Mesh::start(3);
    let upstream = Upstream::start("one", (mesh.subnet.ip(100), 8000));
    a_nodes_selector_limits_a_resource_to_those_nodes(&mesh, &upstream);
    concurrent_changes_through_all_nodes_are_all_applied(&mesh, &upstream);
}

fn a_nodes_selector_limits_a_resource_to_those_nodes(mesh: &Mesh, upstream: &Upstream) {
    let everywhere = shop(upstream);
    let on_n2 =
        "kind: Listener\nname: extra\nnodes: [n2]\nbind: \":8081\"\nprotocol: http\n".to_owned();
    mesh.apply(&format!("{everywhere}---\n{on_n2}"));
    for (index, node) in mesh.nodes.iter().enumerate() {
        assert_eq!(get(node.address(8080), "shop", "/").unwrap().status, 200);
        let extra = get(node.address(8081), "shop", "/");
        assert_eq!(extra.is_ok(), index == 1, "{}: {extra:?}", node.name);
    }
    mesh.wait_synced();
    let status = mesh.nodes[2].status().unwrap();
    let listeners = |name: &str| {
        let node = status["nodes"].as_array().unwrap().iter();
        let mut node = node.filter(|node| node["name"] == name);
        node.next().unwrap()["listeners"].as_array().unwrap().len()
    };
    assert_eq!(
        (listeners("n1"), listeners("n2"), listeners("n3")),
        (1, 2, 1)
    );
    // The same port conflicts only on the same node.
    let on_n3 = on_n2.replace("extra", "more").replace("n2", "n3");
    mesh.apply(&on_n3);
    let clash = on_n3.replace("more", "clash").replace("[n3]", "[n2, n3]");
    let refused = mesh.try_apply(&clash, &[]).exits(3);
    assert!(
        refused.stderr.contains("Listener/clash"),
        "{}",
        refused.stderr
    );
}

fn concurrent_changes_through_all_nodes_are_all_applied(mesh: &Mesh, upstream: &Upstream) {
    let before = stored(mesh).0;
    std::thread::scope(|scope| {
        for (index, node) in mesh.nodes.iter().enumerate() {
            scope.spawn(move || {
                for change in 0..5 {
                    let name = format!("c{index}-{change}");
                    let file = mesh.dir.path().join(&name).with_extension("yaml");
                    std::fs::write(&file, cluster(&name, upstream)).unwrap();
                    node.skein(&["apply", "-f", file.to_str().unwrap()]).ok();
                }
            });
        }
    });
    mesh.wait_synced();
    assert_eq!(
        stored(mesh).0,
        before + 15,
        "each change has its own config revision"
    );
}

/// Three writers change one cluster concurrently. Their before and after values must form one
/// chain: no update is lost, and no two start from the same version.
#[test]
fn concurrent_changes_to_one_resource_are_serialized() {
    const WRITERS: u16 = 3;
    const CHANGES: u16 = 6;
    let mesh = Mesh::start(1);
    let document =
        |port: u16| format!("kind: Cluster\nname: a\nendpoints: [\"10.0.0.1:{port}\"]\n");
    mesh.apply(&document(1));
    let change = |writer: u16, number: u16| {
        let file = mesh.dir.path().join(format!("{writer}-{number}.yaml"));
        std::fs::write(&file, document(1000 * (writer + 1) + number)).unwrap();
        let file = file.to_str().unwrap();
        loop {
            let apply = ["apply", "-f", file, "-o", "json", "--timeout", "60s"];
            let result = mesh.skein(&apply);
            if result.code == 0 {
                return result.json();
            }
            // A writer that keeps losing the race gets an error, and nothing is changed.
            assert!(
                result.stderr.contains("being changed concurrently"),
                "{}",
                result.stderr
            );
        }
    };
    let mut reports: Vec<Value> = std::thread::scope(|scope| {
        let change = &change;
        let write = move |writer| (0..CHANGES).map(|number| change(writer, number)).collect();
        let writers: Vec<_> = (0..WRITERS)
            .map(|writer| scope.spawn(move || -> Vec<Value> { write(writer) }))
            .collect();
        let results = writers.into_iter().map(|writer| writer.join().unwrap());
        results.flatten().collect()
    });
    reports.sort_by_key(|report| report["config_revision"].as_u64().unwrap());
    assert_eq!(reports.len(), usize::from(WRITERS * CHANGES));
    for pair in reports.windows(2) {
        let (earlier, later) = (&pair[0]["changes"][0], &pair[1]["changes"][0]);
        assert_eq!(earlier["after"], later["before"], "{pair:#?}");
    }
    let last = &reports[reports.len() - 1]["changes"][0]["after"];
    let stored = mesh.skein(&["config", "get", "Cluster", "a", "-o", "json"]);
    let stored = stored.ok().json().to_string();
    assert!(
        stored.contains(last["endpoints"][0].as_str().unwrap()),
        "{stored} is not {last}"
    );
}

/// Routes that hash, to the clusters `ring` and `maglev`.
const HASHING: &str = "kind: Listener\nname: web\nbind: \":8080\"\nprotocol: http\n---\n\
    kind: VirtualHost\nname: shop\ndomains: [\"*\"]\nroutes:\n\
    - { match: { path: /ring }, to: ring, hash: [{ header: x-user }] }\n\
    - { match: { path: /maglev }, to: maglev, hash: [{ header: x-user }] }\n\
    - { match: { path: /changed }, to: ring, hash: [{ header: x-user }], headers: { request: { set: { x-user: a } } } }\n\
    - { match: { path: /address }, to: ring, hash: [{ source_ip: true }] }\n\
    - { match: { path: /cookie }, to: ring, hash: [{ cookie: { name: id, ttl: 1h } }] }\n";

#[test]
fn explain_predicts_the_endpoint_of_a_hash() {
    let mesh = Mesh::start(1);
    // Name each upstream after its address.
    let upstreams = [100, 101, 102, 103].map(|last| {
        let ip = mesh.subnet.ip(last);
        Upstream::start(&format!("{ip}:8000"), (ip, 8000))
    });
    let endpoints = upstreams.each_ref().map(|item| item.address.to_string());
    mesh.apply(&format!(
        "{HASHING}---\nkind: Cluster\nname: ring\nbalance: ring_hash\nendpoints: {endpoints:?}\n\
         ---\nkind: Cluster\nname: maglev\nbalance: maglev\nendpoints: {endpoints:?}\n"
    ));
    for path in ["/ring", "/maglev"] {
        let mut named = BTreeSet::new();
        for user in 0..20 {
            let header = format!("x-user: user-{user}");
            let explained = mesh.skein(&["explain", path, "-H", &header, "-o", "json"]);
            let explained = explained.ok().json();
            let predicted = &explained["chosen"]["targets"][0]["hashed_to"]["endpoint"];
            let head =
                format!("GET {path} HTTP/1.1\r\nhost: a\r\n{header}\r\nconnection: close\r\n\r\n");
            let response = request(mesh.nodes[0].address(8080), &head).unwrap();
            let (served_by, _) = response.body.split_once(' ').unwrap();
            assert_eq!(predicted.as_str(), Some(served_by), "{header}: {explained}");
            if named.insert(served_by.to_owned()) {
                let text = mesh.skein(&["explain", path, "-H", &header]).ok().stdout;
                let line = format!("the hash selects {served_by}, unless it cannot be reached\n");
                assert!(text.contains(&line), "{text}");
            }
        }
        assert!(named.len() > 1, "{path}: {named:?}");
    }
    for (path, why) in [
        ("/ring", "no hash policy matches the request"),
        ("/address", "the key depends on the client address"),
        ("/cookie", "the key depends on a randomly generated cookie"),
        (
            "/changed",
            "the key depends on a header that the config edits",
        ),
    ] {
        let text = mesh.skein(&["explain", path]).ok().stdout;
        let line = format!("the hashed endpoint is unknown: {why}");
        assert!(text.contains(&line), "{text}");
    }
}

#[test]
fn explain_and_graph_match_the_active_config() {
    let mesh = Mesh::start(1);
    let node = &mesh.nodes[0];
    let upstream = Upstream::start("one", (mesh.subnet.ip(100), 8000));
    let dead = (mesh.subnet.ip(101), 8000);
    mesh.apply(&format!(
        "kind: Listener\nname: web\nbind: \":8080\"\nprotocol: http\n---\n\
         kind: VirtualHost\nname: shop\ndomains: [shop.test]\nroutes:\n\
         - {{ match: {{ path_prefix: /api, headers: [{{ name: x-tenant, exact: blue }}] }}, to: two, timeout: 3s }}\n\
         - {{ match: {{ path_prefix: /api }}, to: {{ one: 3, two: 1 }} }}\n---\n{}---\n\
         kind: Cluster\nname: two\nendpoints: [\"{}\", \"{}:{}\"]\n\
         probe: {{ http: /healthz, every: 200ms, timeout: 200ms }}\n",
        cluster("one", &upstream),
        upstream.address,
        dead.0,
        dead.1
    ));
    until("the dead endpoint is unhealthy", || {
        node.verdict("http://shop.test:8080/api", dead.into())
            .as_deref()
            == Some("unhealthy")
    });
    let explained = mesh.skein(&["explain", "http://shop.test:8080/api/x", "-o", "json"]);
    let explained = explained.ok().json();
    assert_eq!(explained["listener"]["name"], "web", "{explained}");
    assert_eq!(explained["chosen"]["route"], 1, "{explained}");
    assert_eq!(explained["chosen"]["targets"][0]["weight"], 3);
    let why_not = explained["tried"][0]["mismatch"].as_str().unwrap();
    assert!(why_not.contains("x-tenant"), "{why_not}");
    let blue = [
        "explain",
        "http://shop.test:8080/api",
        "-H",
        "x-tenant: blue",
    ];
    let output = mesh.skein(&blue).ok().stdout;
    let dead_line = output
        .lines()
        .find(|line| line.contains(&dead.0.to_string()))
        .unwrap();
    assert!(
        dead_line.contains("unhealthy") && dead_line.contains("n1"),
        "{output}"
    );
    assert!(output.contains("3s"), "{output}");
    let none = mesh.skein(&["explain", "http://other.test:8080/"]).ok();
    assert!(none.stdout.contains("404"), "{}", none.stdout);
    let by_header = [
        "explain",
        "http://other.test:8080/api/x",
        "-H",
        "Host: shop.test",
    ];
    let text = mesh.skein(&by_header).ok().stdout;
    assert!(text.contains("routes[1] matches"), "{text}");

    let graph = mesh.skein(&["graph", "-o", "json"]).ok().json();
    let edges = graph["edges"].as_array().unwrap();
    let has = |from: &str, to: &str| {
        let ends = |edge: &&Value| edge["from"] == from && edge["to"] == to;
        edges.iter().any(|edge| ends(&edge))
    };
    let endpoint = format!("endpoint:default/one/{}", upstream.address);
    assert!(has("cluster:default/one", &endpoint), "{graph:#}");
    for (form, word) in [
        ("text", "web"),
        ("dot", "digraph"),
        ("mermaid", "flowchart"),
    ] {
        let drawn = mesh.skein(&["graph", "--format", form]).ok().stdout;
        assert!(drawn.contains(word), "{form}: {drawn}");
    }
}

#[test]
fn every_example_is_valid_on_its_own() {
    let directory = concat!(env!("CARGO_MANIFEST_DIR"), "/../../config-examples");
    let mut checked = 0;
    for entry in std::fs::read_dir(directory).unwrap() {
        let path = entry.unwrap().path();
        if path.extension().is_some_and(|end| end == "yaml") {
            let response = skein(&[
                "config",
                "validate",
                "-f",
                path.to_str().unwrap(),
                "-o",
                "json",
            ]);
            assert_eq!(response.ok().json()["valid"], true, "{}", path.display());
            checked += 1;
        }
    }
    assert!(checked >= 5, "{checked} examples");
}
