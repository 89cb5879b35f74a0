//! Teams that may write one namespace each: their history, rollbacks and roll-outs.

mod withdrawal;

use std::net::{Ipv4Addr, TcpListener};

use serde_json::Value;

use crate::harness::{CommandOutput, Mesh, Node, SecureMesh, Upstream, get, until, until_some};

const LISTENER: &str = "{kind: Listener, name: web, bind: ':8080', protocol: http}";

/// A user, its role and its namespace, which share one name.
struct Team<'a> {
    mesh: &'a Mesh,
    name: &'static str,
}

impl<'a> Team<'a> {
    fn add(mesh: &'a Mesh, name: &'static str) -> Self {
        for line in [
            format!("user add {name} --new-password pw"),
            format!("role add {name}"),
            format!("role grant-permission {name} readwrite /skein/config/{name}/ --prefix"),
            format!("user grant-role {name} {name}"),
        ] {
            mesh.skein(&words(&line)).ok();
        }
        Self { mesh, name }
    }

    fn run(&self, line: &str) -> CommandOutput {
        self.mesh
            .skein(&words(&format!("{line} --user {}:pw", self.name)))
    }

    fn apply(&self, yaml: &str, flags: &str) -> CommandOutput {
        let flags = format!("{flags} --user {}:pw", self.name);
        self.mesh.try_apply(yaml, &words(&flags))
    }

    fn host(&self, body: &str) -> String {
        format!(
            "---\n{{kind: VirtualHost, namespace: {0}, name: web, domains: [{0}.test], \
             routes: [{{respond: {{status: 200, body: {body}}}}}]}}\n",
            self.name
        )
    }

    fn deploy(&self, body: &str, flags: &str) -> CommandOutput {
        self.apply(&self.host(body), flags)
    }

    /// The number of nodes that respond with `body`.
    fn serving(&self, body: &str) -> usize {
        let host = format!("{}.test", self.name);
        let serves = |node: &&Node| {
            get(node.address(8080), &host, "/").is_ok_and(|it| it.body.starts_with(body))
        };
        self.mesh.running().filter(serves).count()
    }

    fn rollout(&self) -> Value {
        self.run("rollout status -o json").ok().json()["rollout"].take()
    }
}

fn words(line: &str) -> Vec<&str> {
    line.split_whitespace().collect()
}

#[track_caller]
fn assert_reports(output: CommandOutput, code: i32, text: &str) {
    let stderr = output.exits(code).stderr;
    assert!(stderr.contains(text), "{stderr}");
}

fn only_its_team_sees_a_service(shop: &Team<'_>, bank: &Team<'_>) {
    shop.run("services shop/api").ok();
    assert!(shop.run("services").ok().stdout.contains("shop/api"));
    assert!(!bank.run("services -o json").ok().stdout.contains("shop"));
    for line in ["services shop/api", "services shop/absent", "graph"] {
        assert_reports(bank.run(line), 1, "permission denied");
    }
}

#[test]
fn a_team_changes_and_undoes_its_namespace_during_the_rollout_of_another() {
    let mut mesh = SecureMesh::start(1);
    mesh.add_agent(&[]);
    mesh.add_agent(&[]);
    let [shop, bank] = ["shop", "bank"].map(|name| Team::add(&mesh, name));
    let policy = "{kind: RolloutPolicy, stages: [{count: 1}], bake: 1h, hold_timeout: 1ms}";
    let hosts = shop.host("s1") + &bank.host("b1");
    mesh.apply(&format!("{LISTENER}\n---\n{policy}\n{hosts}"));
    let settings = "[{kind: Service, name: api, ports: [8000]}, {kind: Settings, name: api}]";
    shop.apply(settings, "--namespace shop --wait").ok();
    only_its_team_sees_a_service(&shop, &bank);
    bank.deploy("b2", "--rollout --detach").ok();
    until("the first stage runs", || bank.serving("b2") == 1);

    shop.deploy("s2", "--wait").ok();
    assert_eq!((shop.serving("s2"), bank.serving("b2")), (3, 1));
    shop.deploy("s3", "--wait").ok();
    shop.run("config rollback --wait").ok();
    assert_eq!((shop.serving("s2"), bank.serving("b2")), (3, 1));
    shop.deploy("s3", "").ok();
    mesh.skein(&["config", "rollback", "--wait"]).ok();
    assert_eq!((shop.serving("s2"), bank.serving("b2")), (3, 1));
    let repeated = shop.host("s4") + &bank.host("b2");
    let refused = mesh.try_apply(&repeated, &["--confirm-within=1h"]);
    assert_reports(refused, 3, "may still be reverted");
    shop.deploy("s4", "--rollout --dry-run").ok();
    assert_eq!(shop.rollout(), Value::Null);
    for action in ["abort", "pause", "promote"] {
        assert_reports(
            shop.run(&format!("rollout {action}")),
            1,
            "needs `readwrite`",
        );
    }
    bank.run("rollout promote").ok();
    until("the last stage runs", || bank.serving("b2") == 3);
    bank.run("rollout abort").ok();
    until("the change is undone", || bank.serving("b1") == 3);
    assert_eq!(shop.serving("s2"), 3);

    // An abandoned change gives way, unless it is an administrator's.
    bank.deploy("b3", "--confirm-within 1h").ok();
    assert_reports(
        shop.deploy("s4", "--confirm-within 1h --wait"),
        0,
        // A command of 0.6 waits only after these words.
        "this change must wait for the roll-out of version ",
    );
    assert_eq!(bank.rollout()["state"], "reverted");
    assert_eq!((shop.serving("s4"), bank.serving("b1")), (3, 3));
    shop.run("config confirm").ok();
    mesh.try_apply(&bank.host("b4"), &["--confirm-within=1h"])
        .ok();
    assert_reports(shop.deploy("s5", "--rollout"), 3, "ask an administrator");
    shop.deploy("s5", "").ok();
    mesh.try_apply(LISTENER, &["--all-now", "--wait"]).ok();
    assert_eq!((shop.serving("s5"), bank.serving("b1")), (3, 3));
}

#[test]
fn a_team_sees_only_its_namespace_and_cannot_skip_required_stages() {
    let mesh = Mesh::start(1);
    let [shop, bank, root] = ["shop", "bank", "root"].map(|name| Team::add(&mesh, name));
    mesh.skein(&["auth", "enable"]).ok();
    let hosts = shop.host("s1") + &bank.host("b1");
    root.apply(&format!("{LISTENER}\n{hosts}"), "-m shop-and-bank")
        .ok();
    bank.deploy("b2", "--owner git").ok();
    shop.deploy("s2", "--owner git --prune").ok();
    bank.deploy("b3", "").ok();
    for read in ["history", "show", "show 1", "show 1 --full", "diff 0"] {
        let shown = shop.run(&format!("config {read} -o json")).ok().stdout;
        assert!(shown.contains("shop") && !shown.contains("bank"), "{shown}");
    }
    assert_reports(shop.run("config show 2"), 4, "only other namespaces");
    for command in ["history", "rollback", "list"] {
        let denied = shop.run(&format!("config {command} --namespace bank"));
        assert_reports(denied, 1, "on the prefix /skein/config/bank/");
    }
    let denied = shop.apply(&bank.host("b4"), "--dry-run");
    assert_reports(
        denied,
        1,
        "`readwrite` on /skein/config/bank/VirtualHost/web",
    );
    shop.run("config rollback --wait").ok();
    assert_eq!((shop.serving("s1"), bank.serving("b3")), (1, 1));
    shop.deploy("s3", "").ok();
    root.run("config rollback 1 --namespace bank --wait").ok();
    assert_eq!((shop.serving("s3"), bank.serving("b1")), (1, 1));

    root.apply(
        "{kind: RolloutPolicy, stage_by_default: true, bake: 1h}",
        "",
    )
    .ok();
    shop.deploy("s4", "").ok();
    let unjudged = shop.rollout()["version"].take();
    for promote in ["rollout promote", "rollout promote --all-now"] {
        assert_reports(shop.run(promote), 1, "stage_by_default");
    }
    shop.run("config rollback").ok();
    std::thread::scope(|scope| {
        let restore = scope.spawn(|| shop.run(&format!("config rollback {unjudged}")));
        until_some("the rollback is staged", || {
            Some(shop.rollout()).filter(|it| it["state"] == "running")
        });
        shop.run("rollout abort").ok();
        assert_reports(restore.join().unwrap(), 1, "aborted by shop");
    });
    // Taking back one change is never staged, even after failed attempts to fix it.
    shop.run("config rollback 5 --wait").ok();
    assert_eq!(shop.serving("s1"), 1);
}

#[test]
fn a_team_uses_nothing_outside_its_namespace_without_consent() {
    let mut mesh = SecureMesh::start(1);
    let agent = mesh.add_agent(&[]);
    let (blog, _pay) = (Team::add(&mesh, "blog"), Team::add(&mesh, "pay"));
    let private = Upstream::start("private", (Ipv4Addr::LOCALHOST, 0));
    let address = private.address;
    let cluster = format!("kind: Cluster, namespace: pay, name: psp, endpoints: ['{address}']");
    let route = |to: &str| {
        format!(
            "{{kind: VirtualHost, namespace: blog, name: web, domains: [blog.test], routes: [{{to: '{to}'}}]}}"
        )
    };
    let status = || {
        get(mesh.nodes[agent].address(8080), "blog.test", "/")
            .unwrap()
            .status
    };
    let is_listed = || {
        mesh.skein(&["doctor"])
            .stdout
            .contains("pay/psp is not shared")
    };

    // An administrator needs no consent.
    mesh.apply(&format!("[{LISTENER}, {{{cluster}}}]"));
    mesh.apply(&route("pay/psp"));
    assert!(is_listed());
    blog.deploy("own", "").ok();
    assert_reports(blog.run("config rollback"), 3, "not shared");
    assert_reports(blog.apply(&route("pay/psp"), "--dry-run"), 3, "not shared");
    let plain = r#"{"schema":1,"kind":"Cluster","namespace":"blog","name":"a","endpoints":["127.0.0.1:1"]}"#;
    let put = blog.run(&format!("put /skein/config/blog/Cluster/a {plain}"));
    assert_reports(put, 3, "`node_upstreams`");
    mesh.apply(&route("pay/psp"));
    assert_eq!(status(), 200);
    blog.deploy("staged", "--confirm-within 1h").ok();
    blog.run("rollout abort").ok();
    mesh.apply(&format!("{{{cluster}, edge_namespaces: [blog]}}"));
    assert!(!is_listed());

    // Admission cannot tell where a registration or a name leads.
    let registered = "{kind: Cluster, namespace: blog, name: found, service: found}";
    assert_reports(blog.apply(registered, ""), 3, "`{ name: blog }`");
    mesh.apply("{kind: Defaults, namespaces: [{name: blog}]}");
    mesh.skein(&["put", "/skein/endpoints/blog/found/1", &address.to_string()])
        .ok();
    blog.apply(&format!("[{registered}, {}]", route("found")), "--wait")
        .ok();
    let failures = r#"cluster_upstream_cx_connect_fail_total{cluster="blog/found""#;
    until("the node has refused to connect", || {
        assert_eq!(status(), 503);
        mesh.nodes[agent].metric(failures) > 0.0
    });
    mesh.apply(&format!(
        "{{kind: Defaults, namespaces: [{{name: blog, node_upstreams: ['{address}']}}]}}"
    ));
    until("the grant applies", || status() == 200);
}

#[test]
fn a_login_on_a_shared_listener_is_not_skipped_by_accident() {
    const LOGIN: &str = "filters: [authorize: {allow: [client_ips: [192.0.2.0/24]]}]";
    let mesh = SecureMesh::start(1);
    let blog = Team::add(&mesh, "blog");
    mesh.apply(LISTENER);
    let host = blog.host("own").replace(
        "routes: [{",
        &format!("{LOGIN}, routes: [{{skip_filters: [authorize], "),
    );
    blog.apply(&host, "").ok();
    let closed = LISTENER.replace('}', &format!(", {LOGIN}}}"));
    assert_reports(
        mesh.try_apply(&closed, &[]),
        3,
        "skips a filter of Listener/web",
    );
    // A filter of another type is not skipped.
    mesh.apply(&LISTENER.replace('}', ", filters: [compress: {}]}"));
    blog.deploy("own", "--accept-impact").ok();
    mesh.apply(&closed);
}

#[test]
fn no_way_of_writing_opens_ipv6_or_drops_a_restriction_without_naming_it() {
    const KEY: &str = "/skein/config/default/Defaults/default";
    let mesh = Mesh::start(1);
    let run = |line: &str| mesh.skein(&words(line));
    let stored = || run(&format!("get {KEY}")).ok().stdout;
    let granted = "{kind: Defaults, bind_ipv6: false, namespaces: [{name: shop, ports: [81]}]}";
    let partial = "{kind: Defaults, trusted_hops: 0}";
    let assert_kept = |is_ipv4_only: bool| {
        let stored = stored();
        assert!(
            stored.contains(r#""namespaces":[{"name":"shop"}]"#),
            "{stored}"
        );
        assert_eq!(stored.contains("bind_ipv6"), is_ipv4_only, "{stored}");
    };
    mesh.apply(LISTENER);

    // An unconfirmed entry is undone completely.
    mesh.try_apply(granted, &["--confirm-within=1h", "--accept-impact"])
        .ok();
    run("rollout abort").ok();
    run(&format!("get {KEY}")).exits(4);

    let removals: [&dyn Fn() -> CommandOutput; 4] = [
        &|| mesh.try_apply(partial, &["--accept-impact"]),
        &|| run("config delete defaults default --accept-impact"),
        &|| mesh.try_apply(LISTENER, &["--owner=git", "--prune", "--accept-impact"]),
        &|| run(&format!("put {KEY} {{}} --accept-impact")),
    ];
    for remove in removals {
        mesh.try_apply(granted, &["--owner=git", "--accept-impact"])
            .ok();
        remove().ok();
        assert_kept(true);
        let versions = || run("config history -o json").ok().json()["total"].take();
        let before = versions();
        remove().ok();
        assert_eq!(versions(), before);
    }
    assert_reports(run(&format!("del {KEY}")), 3, "lift the restrictions");
    assert_reports(run("config rollback 1"), 3, "IPv6");
    run("config rollback 1 --accept-impact").ok();
    assert_kept(false);
    mesh.apply(granted);

    let lifted = "{kind: Defaults, bind_ipv6: true, namespaces: [{name: shop, restricted: false}]}";
    let refused = mesh.try_apply(lifted, &["--rollout"]).exits(1);
    let report = refused.stdout + &refused.stderr;
    for text in ["no longer restricted", "IPv6"] {
        assert!(report.contains(text), "{report}");
    }
    mesh.apply_opening(lifted);
    mesh.apply(partial);
    assert!(!stored().contains("shop"));
    run(&format!("del {KEY} --accept-impact")).ok();
}

#[test]
fn an_owner_withdraws_a_cluster_that_another_team_uses() {
    let mesh = SecureMesh::start(1);
    let (blog, pay) = (Team::add(&mesh, "blog"), Team::add(&mesh, "pay"));
    let upstream = Upstream::start("psp", (Ipv4Addr::LOCALHOST, 0));
    let address = upstream.address;
    mesh.apply(&format!(
        "[{LISTENER}, {{kind: Defaults, namespaces: [{{name: pay, node_upstreams: ['{address}']}}]}}]"
    ));
    let share = |namespaces: &str| {
        let cluster = format!(
            "{{kind: Cluster, namespace: pay, name: psp, endpoints: ['{address}'], \
             edge_namespaces: [{namespaces}]}}"
        );
        pay.apply(&cluster, "--wait").ok()
    };
    let statuses = || {
        let listener = mesh.nodes[0].address(8080);
        ["/pay", "/"].map(|path| get(listener, "blog.test", path).unwrap().status)
    };
    share("");
    share("blog");
    let host = "{kind: VirtualHost, namespace: blog, name: web, domains: [blog.test], \
                routes: [{match: {path: /pay}, to: pay/psp}, {respond: {status: 200}}]}";
    blog.apply(host, "--wait").ok();
    assert_eq!(statuses(), [200, 200]);

    let report = share("").stdout;
    assert!(report.contains("withdrawn from `blog`"), "{report}");
    assert_eq!(statuses(), [503, 200]);
    assert!(share("").stdout.contains("unchanged"));
    let doctor = mesh.skein(&["doctor"]).stdout;
    assert!(doctor.contains("pay/psp is not shared"), "{doctor}");
    share("blog");
    assert_eq!(statuses(), [200, 200]);
    pay.run("config rollback 3 --wait").ok();
    assert_eq!(statuses(), [503, 200]);

    // Stages would revert it for the requests that it is meant to fail.
    share("blog");
    mesh.apply("{kind: RolloutPolicy, stage_by_default: true, bake: 1h}");
    assert_eq!(statuses(), [200, 200]);
    share("");
    assert_eq!((statuses(), pay.rollout()), ([503, 200], Value::Null));
}

#[test]
fn a_rollback_does_not_fail_a_route_that_its_version_served() {
    let mesh = Mesh::start(1);
    let upstream = Upstream::start("psp", (Ipv4Addr::LOCALHOST, 0));
    let cluster = |namespaces: &str| {
        format!(
            "{{kind: Cluster, namespace: pay, name: psp, endpoints: ['{}'], \
             edge_namespaces: [{namespaces}]}}",
            upstream.address
        )
    };
    let host = |name: &str| {
        format!(
            "{{kind: VirtualHost, namespace: blog, name: {name}, domains: [{name}.test], \
             routes: [{{to: pay/psp}}]}}"
        )
    };
    mesh.apply(&format!("[{LISTENER}, {}, {}]", cluster(""), host("old")));
    mesh.apply(&format!("[{}, {}]", cluster("blog"), host("new")));
    mesh.skein(&words("config rollback --wait")).ok();
    let response = get(mesh.nodes[0].address(8080), "old.test", "/").unwrap();
    assert_eq!(response.status, 200);
}

#[test]
fn no_listener_takes_a_nodes_port_and_a_busy_port_fails_only_its_writer() {
    let mesh = SecureMesh::start(1);
    let blog = Team::add(&mesh, "blog");
    let listener = |bind: &str| LISTENER.replace(":8080", bind);
    let client = &mesh.nodes[0].address(2379).to_string();
    assert_reports(
        mesh.try_apply(&listener(client), &[]),
        3,
        "client port of n1",
    );
    assert_reports(
        mesh.try_apply(&listener(":7948"), &[]),
        3,
        "service port of n1",
    );

    let busy = TcpListener::bind((Ipv4Addr::LOCALHOST, 0)).unwrap();
    let blocked = listener(&busy.local_addr().unwrap().to_string());
    assert_reports(mesh.try_apply(&blocked, &["--wait"]), 1, "is in use");
    blog.deploy("unrelated", "--wait").ok();
}
