//! The impact of a change on recent traffic: dry runs, refusals, and what a team may see.

use std::time::Duration;

use rustix::process::Signal;
use serde_json::{Value, json};

use crate::harness::{Mesh, Node, SecureMesh, Upstream, get, real_timeouts, until, until_some};

const LISTENER: &str = "{kind: Listener, name: web, bind: ':8080', protocol: http}";
/// The pause between two rounds of requests during a roll-out.
const REQUEST_INTERVAL: Duration = Duration::from_millis(40);

/// A virtual host for `domain` that serves only `paths`.
fn host(namespace: &str, domain: &str, paths: &[&str]) -> String {
    let route = |path| json!({"match": {"path": path}, "respond": {"status": 200}});
    let routes = Vec::from_iter(paths.iter().map(route));
    let host = json!({
        "kind": "VirtualHost", "namespace": namespace, "name": "site",
        "domains": [domain], "routes": routes,
    });
    host.to_string()
}

fn status(node: &Node, domain: &str, path: &str) -> u16 {
    get(node.address(8080), domain, path).unwrap().status
}

/// The impact in a dry run, once the samples have `total` requests.
fn dry_run(mesh: &Mesh, change: &str, flags: &[&str], total: u64) -> Value {
    let flags = [&["--dry-run", "-o", "json"], flags].concat();
    until_some("the nodes have sampled the requests", || {
        let impact = mesh.try_apply(change, &flags).ok().json()["impact"].take();
        (impact["total"] == total).then_some(impact)
    })
}

#[test]
fn a_change_that_fails_an_agents_traffic_is_staged_only_if_that_is_accepted() {
    real_timeouts();
    let mut mesh = SecureMesh::start(1);
    let agent = mesh.add_agent(&[]);
    let (server, agent) = (&mesh.nodes[0], &mesh.nodes[agent]);
    let shop = |paths| host("default", "shop.test", paths);
    let (whole, without_cart) = (shop(&["/", "/cart"]), shop(&["/"]));
    mesh.apply(&format!(
        "{LISTENER}\n---\n{whole}\n---\n{{kind: RolloutPolicy, bake: 2s}}"
    ));
    assert_eq!(status(server, "shop.test", "/"), 200);
    assert_eq!(status(agent, "shop.test", "/cart"), 200);

    let impact = dry_run(&mesh, &without_cart, &[], 2);
    assert_eq!(impact["rows"][0]["nodes"], json!([agent.name]), "{impact}");
    let refused = mesh
        .try_apply(&without_cart, &["--rollout", "--timeout=20s"])
        .exits(1);
    assert!(
        refused.stdout.contains("  50 %  GET shop.test/cart  404"),
        "{}",
        refused.stdout
    );
    let delete = "config delete Listener web --rollout --timeout=20s -o json";
    let refused = mesh
        .skein(&Vec::from_iter(delete.split(' ')))
        .exits(1)
        .json();
    assert_eq!(refused["impact"]["rows"][0]["traffic"], "port 8080");
    assert!(
        refused["refused"] == true && refused["config_revision"] == 2,
        "{refused}"
    );

    agent.signal(Signal::STOP);
    let partial = dry_run(&mesh, &without_cart, &[], 1);
    agent.signal(Signal::CONT);
    assert_eq!(partial["not_judged"][0]["nodes"], json!([agent.name]));
    dry_run(&mesh, &without_cart, &[], 2);

    let id = impact["rows"][0]["id"].as_str().unwrap();
    let accept = ["--rollout", "--accept", id, "--timeout=20s"];
    let refused = mesh.try_apply(&shop(&["/other"]), &accept).exits(1).stderr;
    assert!(
        refused.contains("--accept get-shop.test-") && !refused.contains(id),
        "{refused}"
    );
    let accept_all = ["--dry-run", "--rollout", "--accept-impact"];
    mesh.try_apply(&shop(&["/other"]), &accept_all).ok();
    std::thread::scope(|scope| {
        let applying = scope.spawn(|| mesh.try_apply(&without_cart, &accept).ok());
        while !applying.is_finished() {
            for node in [server, agent] {
                assert_eq!(status(node, "shop.test", "/"), 200);
                status(node, "shop.test", "/cart");
            }
            std::thread::sleep(REQUEST_INTERVAL);
        }
    });
    assert_eq!(status(agent, "shop.test", "/cart"), 404);

    // On a busy machine, a plain change may stop waiting for the replay.
    until("a plain change is committed with a warning", || {
        mesh.apply(&whole);
        assert_eq!(status(server, "shop.test", "/cart"), 200);
        let applied = mesh.apply(&without_cart);
        applied.stderr.contains("GET shop.test/cart  404")
    });
}

#[test]
fn a_plain_change_that_fails_all_traffic_is_committed_only_if_that_is_intended() {
    let mesh = Mesh::start(1);
    let node = &mesh.nodes[0];
    let [shop, typo] = ["shop.test", "shop.tset"].map(|it| host("default", it, &["/"]));
    mesh.apply(&format!("{LISTENER}\n---\n{shop}"));
    for _ in 0..99 {
        assert_eq!(status(node, "shop.test", "/"), 200);
    }
    assert_eq!(dry_run(&mesh, &typo, &[], 99)["outage"], false);
    assert_eq!(status(node, "shop.test", "/"), 200);
    assert_eq!(dry_run(&mesh, &typo, &[], 100)["outage"], true);
    let maintenance = shop.replace("200", "503");
    assert_eq!(dry_run(&mesh, &maintenance, &[], 100)["outage"], false);

    // On a busy machine, a plain change may stop waiting for the replay.
    let refused = until_some("a plain change is refused", || {
        mesh.apply(&shop);
        Some(mesh.try_apply(&typo, &[])).filter(|it| it.code != 0)
    });
    let refused = refused.exits(1).stderr;
    assert!(
        refused.contains("nearly all traffic") && refused.contains("--accept get-shop.test-"),
        "{refused}"
    );
    assert_eq!(status(node, "shop.test", "/"), 200);

    mesh.try_apply(&typo, &["--wait", "--accept-impact"]).ok();
    assert_eq!(status(node, "shop.test", "/"), 404);
    mesh.apply(&shop);
    mesh.skein(&["config", "delete", "VirtualHost/site"]).ok();
}

#[test]
fn a_plain_change_to_a_port_that_refuses_connections_is_an_outage() {
    let mesh = Mesh::start(1);
    let (node, ip) = (&mesh.nodes[0], mesh.subnet.ip(101));
    let [old, new] = [8000, 8001].map(|port| Upstream::start("app", (ip, port)));
    let typo = old.config().replace(":8000", ":8002");
    mesh.apply(&old.config());
    for _ in 0..200 {
        assert_eq!(status(node, "shop.test", "/"), 200);
    }
    assert_eq!(
        dry_run(&mesh, &typo, &[], 200)["rows"][0]["effect"],
        "unknown"
    );
    dry_run(&mesh, &new.config(), &[], 200);
    assert_eq!(new.connections(), 0, "a dry run connects to nothing");

    // On a busy machine, a plain change may stop waiting for the replay.
    let refused = until_some("a plain change is refused", || {
        mesh.apply(&old.config());
        Some(mesh.try_apply(&typo, &[])).filter(|it| it.code != 0)
    });
    let row = "503: Cluster/all refuses connections";
    let refused = refused.exits(1);
    assert!(refused.stdout.contains(row), "{}", refused.stdout);
    assert_eq!(status(node, "shop.test", "/"), 200);

    let inner = format!(
        "{}---\n{{kind: Listener, name: inner, bind: ':8003', protocol: tcp, to: app}}\n---\n\
         {{kind: Cluster, name: app, endpoints: ['{}']}}",
        old.config()
            .replace(&old.address.to_string(), &node.address(8003).to_string()),
        old.address
    );
    mesh.apply(&inner);
    assert_eq!(status(node, "shop.test", "/"), 200);
    mesh.apply(&new.config());
    assert_eq!(new.requests(), 0);
    mesh.try_apply(&typo, &["--wait", "--accept-impact"]).ok();
    assert_eq!(status(node, "shop.test", "/"), 503);
    mesh.apply(&old.config());
}

#[test]
fn a_team_cannot_probe_the_traffic_of_other_namespaces() {
    let mesh = Mesh::start(1);
    let bank = host("bank", "*.bank.test", &["/secret"]);
    let shop = host("shop", "shop.test", &["/cart"]);
    let grant = "{kind: Defaults, namespaces: [{name: shop, hosts: ['*.bank.test']}]}";
    mesh.apply(&[LISTENER, grant, &bank, &shop].join("\n---\n"));
    assert_eq!(status(&mesh.nodes[0], "www.bank.test", "/secret"), 200);
    assert_eq!(status(&mesh.nodes[0], "shop.test", "/cart"), 200);
    for command in [
        "user add root --new-password r00t",
        "user grant-role root root",
        "user add ann --new-password s3cret",
        "role add shop",
        "role grant-permission shop readwrite /skein/config/shop/ --prefix",
        "user grant-role ann shop",
        "auth enable",
    ] {
        mesh.skein(&Vec::from_iter(command.split(' '))).ok();
    }
    let (ann, root) = ("--user=ann:s3cret", "--user=root:r00t");
    let [hit, miss] = ["www.bank.test", "idle.bank.test"].map(|it| host("shop", it, &["/"]));
    assert!(
        dry_run(&mesh, &hit, &[root], 2)
            .to_string()
            .contains("/secret")
    );
    let seen = dry_run(&mesh, &hit, &[ann], 2);
    assert_eq!(seen["rows"][0]["effect"], "fails", "{seen}");
    assert_eq!(seen, dry_run(&mesh, &miss, &[ann], 2));

    let flags = [ann, "--rollout", "--accept-impact", "--timeout=20s"];
    let refused = mesh.try_apply(&hit, &flags).exits(1);
    assert!(
        refused.stderr.contains("may not read"),
        "{}",
        refused.stderr
    );
    assert!(!refused.stdout.contains("/secret"), "{}", refused.stdout);
}
