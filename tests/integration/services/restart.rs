//! `skein restart`, and what `--wait`, `skein services` and `skein doctor` report about instances.

use std::fs::read_to_string;
use std::net::TcpListener;

use tempfile::NamedTempFile;

use crate::harness::{Lines, SecureMesh, real_timeouts, until};

/// It ignores SIGTERM, and records each start in the file `$0`.
const WORKER: &str = r#"trap '' TERM; echo "$MODE" >> "$0"; exec sleep 600"#;

#[track_caller]
fn assert_has(text: &str, part: &str) {
    assert!(text.contains(part), "no `{part}` in: {text}");
}

fn settings(mode: &str) -> String {
    format!(
        "[{{kind: Service, namespace: shop, name: jobs}}, {{kind: Settings, namespace: shop, \
         name: jobs, min_healthy_time: 100ms, env: {{MODE: {mode}}}}}]"
    )
}

#[test]
fn a_team_restarts_its_workers_and_learns_of_forced_kills() {
    real_timeouts();
    let [audit, starts] = [(); 2].map(|()| NamedTempFile::new().unwrap());
    let flags = ["--audit-log", audit.path().to_str().unwrap()];
    let mut mesh = SecureMesh::for_services_with(1, &[], &flags);
    let agent = mesh.add_agent(&[]);
    mesh.apply(&settings("old"));
    let skein = |line: &str| mesh.skein(&Vec::from_iter(line.split(' ')));
    assert_has(
        &skein("restart shop/jobs").exits(1).stderr,
        "no running instance",
    );
    skein("restart absent").exits(4);
    let _workers = [0, agent].map(|node| {
        let mut run =
            mesh.nodes[node].run(&["shop/jobs", "--follow-settings", "--settings-env=MODE"]);
        run.args(["--stop-timeout", "200ms", "--", "sh", "-c", WORKER])
            .arg(starts.path());
        Lines::spawn(run.env("SKEIN_PARENT_PID", std::process::id().to_string()))
    });
    let wait_starts = |count: usize| {
        until(&format!("there were {count} starts"), || {
            read_to_string(&starts).unwrap().lines().count() == count
                && skein("services shop/jobs")
                    .stdout
                    .matches("CURRENT")
                    .count()
                    == 2
        });
    };
    wait_starts(2);

    skein("user add shop --new-password pw").ok();
    skein("role add shop").ok();
    skein("user grant-role shop shop").ok();
    skein("role grant-permission shop read /skein/config/shop/ --prefix").ok();
    let restart = || skein("restart shop/jobs --user shop:pw -o json");
    assert_has(&restart().exits(1).stderr, "needs `readwrite`");
    skein("role grant-permission shop readwrite /skein/config/shop/ --prefix").ok();
    let report = restart().ok().json();
    for index in 0..2_usize {
        assert_eq!(report["instances"][index]["state"], "restarted");
        assert_has(&report["warnings"][index].to_string(), "--stop-signal");
    }
    wait_starts(4);
    assert_has(&skein("services shop/jobs").ok().stderr, "was killed");
    let applied = mesh.try_apply(&settings("new"), &["--wait", "--user", "shop:pw"]);
    assert_has(&applied.ok().stderr, "was killed");

    assert!(mesh.nodes[0].stop().success());
    let log = read_to_string(&audit).unwrap();
    let restarts = log.lines().filter(|it| it.contains("Holders/Restart"));
    assert_eq!(
        restarts.filter(|it| it.contains(r#""ok""#)).count(),
        2,
        "{log}"
    );
}

#[test]
fn a_restart_fails_without_a_node_that_may_run_the_service() {
    real_timeouts();
    let starts = NamedTempFile::new().unwrap();
    let mut mesh = SecureMesh::for_services(1);
    let agent = mesh.add_agent(&["--label", "tier=edge"]);
    mesh.apply(&settings("old"));
    let mut run = mesh.nodes[0].run(&["shop/jobs", "--follow-settings", "--settings-env=MODE"]);
    run.args(["--stop-timeout", "200ms", "--", "sh", "-c", WORKER])
        .arg(starts.path());
    let _worker = Lines::spawn(run.env("SKEIN_PARENT_PID", std::process::id().to_string()));
    until("the worker runs", || {
        let listed = mesh.skein(&["services", "shop/jobs"]);
        listed.stdout.contains("CURRENT")
    });
    mesh.nodes[agent].kill();
    let restart = || mesh.nodes[0].skein(&["restart", "shop/jobs"]);
    let failed = restart().exits(1);
    assert_has(&failed.stdout, "restarted 1 of 1");
    assert_has(&failed.stderr, "no instance on n2 can be restarted");

    let config = NamedTempFile::new().unwrap();
    let service = "{kind: Service, namespace: shop, name: jobs, nodes: [n1]}";
    std::fs::write(&config, service).unwrap();
    let path = config.path().to_str().unwrap();
    mesh.nodes[0].skein(&["apply", "-f", path]).ok();
    until("the node is excluded", || restart().code == 0);
}

#[test]
fn a_probe_that_fails_every_instance_is_reported() {
    // It accepts connections, and speaks no HTTP.
    let listener = TcpListener::bind("127.0.0.1:0").unwrap();
    let port = listener.local_addr().unwrap().port().to_string();
    std::thread::spawn(move || listener.incoming().for_each(drop));
    let mesh = SecureMesh::for_services(1);
    mesh.apply("{kind: Service, name: api, probe: {tcp: true, every: 100ms}}");
    let mut run = mesh.nodes[0].run(&["api", "--port", &port, "--any-process", "--no-settings"]);
    run.args(["--", "sleep", "600"]);
    let _run = Lines::spawn(run.env("SKEIN_PARENT_PID", std::process::id().to_string()));
    mesh.wait_instances("api", 1);
    let restart = mesh.skein(&["restart", "api"]).exits(1);
    assert_has(
        &restart.stderr,
        &format!(":{port} on n1 cannot be restarted"),
    );

    let bad = "{kind: Service, name: api, probe: {http: /healthz, every: 100ms}}";
    assert_has(
        &mesh.try_apply(bad, &["--wait"]).exits(1).stderr,
        "fails its probe",
    );
    mesh.wait_instances("api", 0);
    assert_has(&mesh.skein(&["services", "api"]).ok().stdout, "failed: ");
    assert_has(
        &mesh.skein(&["doctor"]).exits(1).stdout,
        "no instance of api is healthy",
    );

    let rollback = || mesh.skein(&["config", "rollback", "--wait"]);
    rollback().ok();
    let stderr = rollback().exits(1).stderr;
    assert_has(&stderr, "fails its probe");
    assert!(!stderr.contains("config rollback"), "{stderr}");
}
