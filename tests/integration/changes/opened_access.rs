//! Changes that open access: what is shown, what is refused, and how a row is accepted.

use std::fs;

use serde_json::{Value, json};

use crate::harness::{CommandOutput, Mesh, Upstream, get, skein, until};

const LISTENER: &str = "{kind: Listener, name: web, bind: ':8080', protocol: http}";
const OFFICE_ONLY: &str = "{authorize: {allow: [{client_ips: [192.0.2.0/24]}]}}";
const SECRET: &str = "{kind: Secret, name: login, \
    values: {client: hunter2, cookie: 0123456789abcdef0123456789abcdef0123456789abcdef}}";
const HEADING: &str = "Access that this change opens:";
const STAGE: [&str; 3] = ["--rollout", "--detach", "--timeout=20s"];

/// The host `NAMESPACE.test`, whose last route serves every path.
fn host(namespace: &str, filters: &str, first_routes: &str) -> String {
    format!(
        "{{kind: VirtualHost, namespace: {namespace}, name: site, domains: [{namespace}.test], \
         filters: [{filters}], routes: [{first_routes} {{respond: {{status: 200}}}}]}}"
    )
}

/// The flags at the end of a refusal.
fn suggested_flags(refused: &CommandOutput) -> Vec<&str> {
    let words = refused.stderr.split_whitespace();
    let flags = Vec::from_iter(words.skip_while(|it| *it != "--accept"));
    assert!(!flags.is_empty(), "{}", refused.stderr);
    flags
}

#[test]
fn a_lost_protection_is_staged_only_once_its_row_is_accepted() {
    let dir = tempfile::tempdir().unwrap();
    let audit = dir.path().join("audit.log");
    let mut mesh = Mesh::prepare(1).with(&["--audit-log", audit.to_str().unwrap()]);
    mesh.nodes[0].start();
    mesh.wait_formed();
    let provider = mesh.subnet.ip(101);
    let _provider = Upstream::start("provider", (provider, 8000));
    let login = format!(
        "{{oidc: {{issuer: 'http://{provider}:8000', client_id: app, \
         client_secret: {{secret: login, key: client}}, \
         cookie_secret: {{secret: login, key: cookie}}}}}}"
    );
    let (site, office) = (host("default", &login, ""), host("office", OFFICE_ONLY, ""));
    mesh.apply(&[LISTENER, SECRET, &site, &office].join("\n---\n"));
    let is_open = || {
        get(mesh.nodes[0].address(8080), "default.test", "/")
            .unwrap()
            .status
            == 200
    };

    let deleted = host("default", "", "");
    let bypassed = host(
        "default",
        &login,
        "{skip_filters: [oidc], respond: {status: 200}},",
    );
    let trusting = LISTENER.replace('}', ", trusted_proxies: [0.0.0.0/0]}");
    for change in [&deleted, &bypassed, &trusting] {
        let shown = mesh.try_apply(change, &STAGE).exits(1).stdout;
        assert!(
            shown.contains(HEADING) && !shown.contains("no difference"),
            "{shown}"
        );
    }
    assert!(!is_open());

    let plan = mesh
        .try_apply(&deleted, &["--dry-run", "--rollout"])
        .exits(1);
    let accept = suggested_flags(&plan);
    let flags = [&STAGE[..], &accept[..], &["--accept", "stale"][..]].concat();
    let both = format!("{deleted}\n---\n{}", host("office", "", ""));
    let refused = mesh.try_apply(&both, &flags).exits(1);
    assert!(!suggested_flags(&refused).contains(&accept[1]));
    let shown = mesh.try_apply(&deleted, &flags).ok().stdout;
    assert!(
        shown.contains("warning: --accept stale matches no row"),
        "{shown}"
    );
    until("the site is open", is_open);
    until("the audit log has the accepted id", || {
        let log = fs::read_to_string(&audit).unwrap();
        log.contains(&format!("\"accept\":[\"{}\"", accept[1]))
    });
}

#[test]
fn a_plain_change_is_refused_too_but_its_undo_is_not() {
    let mesh = Mesh::start(1);
    let (open, closed) = (host("shop", "", ""), host("shop", OFFICE_ONLY, ""));
    let defaults = "{kind: Defaults, traffic_sample: false}";
    mesh.apply(&[LISTENER, defaults, &closed].join("\n---\n"));
    mesh.try_apply(&open, &STAGE).exits(1);
    mesh.try_apply(&open, &["--dry-run", "--rollout", "--accept-impact"])
        .ok();
    let plan = mesh.try_apply(&open, &["--dry-run"]).ok().stdout;
    assert!(plan.contains("would be refused"), "{plan}");
    let refused = mesh.try_apply(&open, &[]).exits(1);
    assert!(refused.stdout.contains(HEADING), "{}", refused.stdout);
    mesh.try_apply(&open, &suggested_flags(&refused)).ok();
    mesh.apply(&closed);
    let warned = mesh.try_apply(&open, &["--accept-impact"]).ok().stderr;
    assert!(
        warned.contains("warning: the change opens access") && warned.contains(HEADING),
        "{warned}"
    );
    mesh.apply(&closed);
    mesh.skein(&["config", "rollback", "--yes"]).ok();
}

#[test]
fn two_sets_of_files_are_compared_without_a_mesh() {
    let dir = tempfile::tempdir().unwrap();
    let write = |name: &str, filters: &str, callers: &str| {
        let policy = format!(
            "{{kind: Authorization, name: db, service: db, allow: [{{from: [{callers}]}}]}}"
        );
        let services = ["db", "api", "web"].map(|it| format!("{{kind: Service, name: {it}}}"));
        let (site, services) = (host("shop", filters, ""), services.join("\n---\n"));
        let path = dir.path().join(name);
        fs::write(&path, [LISTENER, &site, &services, &policy].join("\n---\n")).unwrap();
        path.to_str().unwrap().to_owned()
    };
    let base = write("base.yaml", OFFICE_ONLY, "api");
    let compare = |file: &str, flags: &[&str]| {
        let command = ["config", "validate", "--base", &base, "-f", file];
        skein(&[&command[..], flags].concat())
    };
    let report = |file: &str, code| -> Value { compare(file, &["-o", "json"]).exits(code).json() };
    assert_eq!(report(&base, 0)["access"], json!([]));
    let granted = write("granted.yaml", OFFICE_ONLY, "api, web");
    assert_eq!(report(&granted, 0)["access"][0]["grant"], true);

    let open = write("open.yaml", "", "api");
    let refused = compare(&open, &[]).exits(1);
    assert!(refused.stdout.contains(HEADING), "{}", refused.stdout);
    let accept = suggested_flags(&refused);
    assert_eq!(report(&open, 1)["unaccepted"][0], accept[1]);
    compare(&open, &accept).ok();
}
