//! Roll-outs without any traffic, which only the staged node's own checks can judge.

use serde_json::{Value, json};

use crate::harness::{Mesh, SecureMesh, Upstream, get, real_timeouts, until, until_some};

fn database(mesh: &Mesh, port: u16) -> String {
    let ip = mesh.subnet.ip(101);
    format!("{{kind: Cluster, name: db, endpoints: ['{ip}:{port}']}}")
}

fn secret(name: &str) -> String {
    let made = rcgen::generate_simple_self_signed([name.to_owned()]).unwrap();
    let (chain, key) = (made.cert.pem(), made.signing_key.serialize_pem());
    format!("kind: Secret\nname: site\ncertificate_chain: {chain:?}\nprivate_key: {key:?}")
}

fn ended(mesh: &Mesh) -> Value {
    until_some("the roll-out has ended", || {
        let status = mesh.skein(&["rollout", "status", "-o", "json"]);
        let rollout = (status.code == 0).then(|| status.json()["rollout"].take());
        rollout.filter(|it| it["state"] == "reverted" || it["state"] == "completed")
    })
}

fn assert_stopped_at(mesh: &Mesh, node: &str, reason: &str) {
    let rollout = ended(mesh);
    assert_eq!(rollout["stages"][0]["nodes"], json!([node]), "{rollout}");
    assert_eq!(rollout["stages"][0]["state"], "failed", "{rollout}");
    assert!(
        rollout["reason"].as_str().unwrap().contains(reason),
        "{rollout}"
    );
}

#[test]
fn the_affected_agent_checks_a_change_and_counts_no_traffic() {
    let mut mesh = SecureMesh::start(1);
    let [_, affected] = [(); 2].map(|()| mesh.add_agent(&[]));
    let _upstreams = [8000, 8001].map(|port| Upstream::start("db", (mesh.subnet.ip(101), port)));
    let config = [
        "{kind: RolloutPolicy, bake: 500ms}",
        "{kind: Defaults, access_log: json}",
        "{kind: Listener, name: db, nodes: [n3], bind: ':5432', protocol: tcp, to: db, \
         tls: {certificates: [site]}}",
        &database(&mesh, 8000),
        &secret("db.test"),
    ];
    mesh.apply(&config.join("\n---\n"));

    mesh.try_apply(&secret("other.test"), &["--rollout"])
        .exits(1);
    assert_stopped_at(&mesh, "n3", "the certificate is for other.test");

    let harmless = [database(&mesh, 8001), secret("db.test")].join("\n---\n");
    mesh.try_apply(&harmless, &["--rollout"]).ok();
    let detail = ended(&mesh)["stages"][0]["detail"].to_string();
    for phrase in ["1 listener is open", "1 name gets", "1 endpoint accepts"] {
        assert!(detail.contains(phrase), "{detail}");
    }
    let node = &mesh.nodes[affected];
    assert_eq!(node.access_log(), "");
    let metrics = node.admin("/metrics").unwrap().body;
    let counters = metrics
        .lines()
        .filter(|it| it.contains("_total{") && it.contains("db\""));
    let counters = Vec::from_iter(counters);
    assert!(
        !counters.is_empty() && counters.iter().all(|it| it.ends_with(" 0")),
        "{counters:?}"
    );
}

#[test]
fn a_dead_endpoint_is_found_across_a_restart_and_a_leader_change() {
    real_timeouts();
    let mut mesh = Mesh::start(3);
    let _upstream = Upstream::start("db", (mesh.subnet.ip(101), 8000));
    let staged = (mesh.leader() + 2) % 3;
    let name = mesh.nodes[staged].name.clone();
    let config = [
        "{kind: RolloutPolicy, stage_by_default: true}",
        &format!(
            "{{kind: Listener, name: db, nodes: [{name}], bind: ':5432', protocol: tcp, to: db}}"
        ),
        &database(&mesh, 8000),
    ];
    mesh.apply(&config.join("\n---\n"));
    let applied = |mesh: &Mesh| mesh.nodes[staged].log().matches("config applied").count();
    let earlier = applied(&mesh);
    mesh.try_apply(&database(&mesh, 8001), &[]).ok();
    until("the node runs the change", || applied(&mesh) > earlier);

    assert!(mesh.nodes[staged].stop().success());
    mesh.nodes[staged].start();
    mesh.wait_formed();
    let leader = mesh.leader();
    assert!(mesh.nodes[leader].stop().success());
    mesh.nodes[leader].start();
    assert_stopped_at(&mesh, &name, ":8001 of Cluster/db");
}

#[test]
fn a_root_that_the_node_cannot_serve_is_reported() {
    let www = tempfile::tempdir().unwrap();
    let allowed = www.path().join("allowed");
    let mut mesh = Mesh::prepare(1).with(&["--files-root", allowed.to_str().unwrap()]);
    mesh.nodes[0].start();
    mesh.wait_formed();
    let site = |name: &str| {
        format!(
            "{{kind: Listener, name: web, bind: ':8080', protocol: http}}\n---\n\
             {{kind: VirtualHost, name: site, domains: ['*'], routes: [\
             {{match: {{path: /up}}, respond: {{status: 200}}}}, {{files: {{root: {:?}}}}}]}}",
            www.path().join(name)
        )
    };
    let reports = |text: &str| {
        [&["status"][..], &["doctor"], &["explain", "/"]]
            .map(|it| mesh.skein(it).stdout.contains(text))
    };
    let (forbidden, missing) = (
        "root directory is not allowed",
        "root directory does not exist",
    );

    let refused = mesh.try_apply(&site("other"), &["--wait"]);
    assert!(refused.code != 0 && refused.stderr.contains(forbidden));
    assert!(
        mesh.try_apply(&site("third"), &[])
            .ok()
            .stdout
            .contains(forbidden)
    );
    until("all report the root", || reports(forbidden) == [true; 3]);
    // A command of 0.6 finds the error by this start.
    assert!(mesh.skein(&["status"]).stdout.contains("site: files.root "));
    assert_eq!(
        get(mesh.nodes[0].address(8080), "a", "/up").unwrap().status,
        200
    );

    assert!(mesh.apply(&site("allowed")).stdout.contains(missing));
    until("all warn", || reports(missing) == [true; 3]);
    std::fs::create_dir(allowed).unwrap();
    until("the warning ends", || reports(missing) == [false; 3]);
}
