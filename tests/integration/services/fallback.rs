//! Falling back to earlier Settings and releases, and holding the last healthy instance.

use std::fs;
use std::os::unix::fs::symlink;
use std::path::{Path, PathBuf};
use std::process::{Child, Stdio};

use crate::harness::{SecureMesh, real_timeouts, until};

/// Writes its mode and release to the file `$0`, and exits with 0 once `$0.exit` appears. It
/// records a stop only for SIGUSR2.
const WORKER: &str = r#"
[ -e broken ] && exit 1
trap 'echo stopped >> "$0"; exit' USR2
echo "$MODE $(basename "$(pwd -P)")" >> "$0"
until rm "$0.exit" 2>/dev/null; do sleep 0.1; done
"#;

struct Worker {
    run: Child,
    journal: PathBuf,
}

impl Worker {
    fn start(mesh: &SecureMesh, node: usize, name: &str, flags: &[&str]) -> Self {
        let journal = mesh.dir.path().join(name);
        let mut run = mesh.nodes[node].run(&["jobs", "--follow-settings", "--stop-signal", "USR2"]);
        run.arg("--working-dir")
            .arg(mesh.dir.path().join("current"));
        run.args(flags)
            .args(["--", "sh", "-c", WORKER])
            .arg(&journal);
        run.env("SKEIN_PARENT_PID", std::process::id().to_string());
        let log = fs::File::create(journal.with_extension("log")).unwrap();
        Self {
            run: run.stderr(log).spawn().unwrap(),
            journal,
        }
    }

    /// Makes it exit once it has passed its trial, and expects the line `next`.
    #[track_caller]
    fn exit(&self, lines: &mut Vec<&'static str>, next: &'static str) {
        until("the worker has passed its trial", || {
            let log = fs::read_to_string(self.journal.with_extension("log")).unwrap();
            log.rfind("running with") > log.rfind("restarting the command")
        });
        fs::write(self.journal.with_extension("exit"), "").unwrap();
        lines.push(next);
        self.wrote(lines);
    }

    #[track_caller]
    fn wrote(&self, lines: &[&str]) {
        let read = || fs::read_to_string(&self.journal).unwrap_or_default();
        until(&format!("the worker has written {lines:?}"), || {
            read().lines().count() >= lines.len()
        });
        assert_eq!(Vec::from_iter(read().lines()), lines);
    }
}

impl Drop for Worker {
    fn drop(&mut self) {
        let _ = self.run.kill();
        let _ = self.run.wait();
    }
}

fn link_release(directory: &Path, name: &str) {
    fs::create_dir_all(directory.join(name)).unwrap();
    symlink(name, directory.join("next")).unwrap();
    fs::rename(directory.join("next"), directory.join("current")).unwrap();
}

fn settings(mode: &str) -> String {
    format!(
        "[{{kind: Service, name: jobs, nodes: all}}, {{kind: Settings, name: jobs, min_healthy_time: 1s, env: {{MODE: {mode}}}}}]"
    )
}

fn mesh_with_agent() -> (SecureMesh, usize) {
    let mut mesh = SecureMesh::for_services(1);
    let agent = mesh.add_agent(&[]);
    mesh.apply(&settings("good"));
    link_release(mesh.dir.path(), "r1");
    (mesh, agent)
}

fn wait_listed(mesh: &SecureMesh, text: &str) {
    until(&format!("`skein services` shows {text}"), || {
        let view = mesh.skein(&["services", "jobs", "-o", "json"]);
        view.code == 0
            && view.json()["services"][0]["settings"]["instances"]
                .to_string()
                .contains(text)
    });
}

#[test]
fn the_third_late_exit_falls_back_also_after_a_reboot_without_the_store() {
    real_timeouts();
    let (mut mesh, agent) = mesh_with_agent();
    let worker = Worker::start(
        &mesh,
        agent,
        "first",
        &["--check-command", "[ $MODE != typo ]"],
    );
    worker.wrote(&["good r1"]);
    wait_listed(&mesh, r#""state":"current""#);
    let stderr = mesh
        .try_apply(&settings("typo"), &["--wait"])
        .exits(1)
        .stderr;
    assert!(stderr.contains("the check command failed"), "{stderr}");

    mesh.try_apply(&settings("late-crash"), &["--wait"]).ok();
    let mut lines = vec!["good r1", "stopped", "late-crash r1"];
    for next in ["late-crash r1", "late-crash r1", "good r1"] {
        worker.exit(&mut lines, next);
    }
    wait_listed(&mesh, r#""state":"failed""#);
    // A deployment keeps the version that works.
    mesh.skein(&["restart", "jobs"]).ok();
    lines.extend(["stopped", "good r1"]);
    worker.wrote(&lines);

    assert!(mesh.nodes[agent].stop().success());
    mesh.nodes[0].kill();
    drop(worker);
    let saved = fs::read_to_string(mesh.nodes[agent].data.join("settings/default.jobs")).unwrap();
    assert!(!saved.contains("\"MODE\""));
    mesh.nodes[agent].start();
    until("the agent has started", || {
        mesh.nodes[agent].admin("/metrics").is_some()
    });
    let worker = Worker::start(&mesh, agent, "second", &[]);
    worker.wrote(&["good r1"]);

    mesh.nodes[0].start();
    mesh.wait_formed();
    wait_listed(&mesh, r#""state":"failed""#);
    mesh.skein(&["restart", "jobs", "--retry"]).ok();
    worker.wrote(&["good r1", "stopped", "late-crash r1"]);
    let one_off = mesh.nodes[agent]
        .run(&["jobs", "--settings-env=*", "--", "printenv", "MODE"])
        .output()
        .unwrap();
    assert_eq!(
        (one_off.stdout, one_off.stderr),
        (b"late-crash\n".to_vec(), Vec::new())
    );
}

#[test]
fn an_exit_returns_to_no_retired_secret_value_and_to_no_old_release() {
    let (mesh, agent) = mesh_with_agent();
    let secret = |value| format!("{{kind: Secret, name: s, values: {{a: {value}}}}}");
    mesh.apply(&secret("old"));
    mesh.apply(&settings("{secret: s, key: a}"));
    let worker = Worker::start(&mesh, agent, "worker", &[]);
    worker.wrote(&["old r1"]);
    wait_listed(&mesh, r#""state":"current""#);
    mesh.try_apply(&secret("new"), &["--wait"]).ok();
    let mut lines = vec!["old r1", "stopped", "new r1"];
    worker.exit(&mut lines, "new r1");
    worker.exit(&mut lines, "new r1");
    wait_listed(&mesh, "apply the earlier values again");

    link_release(mesh.dir.path(), "r2");
    mesh.skein(&["restart", "jobs"]).ok();
    lines.extend(["stopped", "new r2"]);
    link_release(mesh.dir.path(), "r3");
    worker.exit(&mut lines, "new r2");
    wait_listed(&mesh, "link the previous one");
    assert!(mesh.skein(&["services", "jobs"]).stdout.contains("/r2"));
}

#[test]
fn a_restart_takes_the_current_release_and_spares_the_last_healthy_instance() {
    let (mesh, agent) = mesh_with_agent();
    let worker = Worker::start(&mesh, agent, "healthy", &[]);
    worker.wrote(&["good r1"]);
    wait_listed(&mesh, r#""state":"current""#);
    link_release(mesh.dir.path(), "r2");
    mesh.skein(&["restart", "jobs"]).ok();
    link_release(mesh.dir.path(), "r3");
    fs::write(mesh.dir.path().join("r3/broken"), "").unwrap();
    // However slowly the release fails, it must not count as healthy before.
    mesh.apply(&settings("good").replace("1s", "1m"));
    mesh.skein(&["restart", "jobs"]).exits(1);
    let mut lines = vec!["good r1", "stopped", "good r2", "stopped", "good r2"];
    worker.wrote(&lines);

    link_release(mesh.dir.path(), "r2");
    mesh.apply(&settings("good"));
    let _sick = Worker::start(&mesh, 0, "sick", &["--probe-command", "false"]);
    wait_listed(&mesh, r#""state":"unhealthy""#);
    mesh.try_apply(
        &settings("new").replace("env:", "start_timeout: 1s, env:"),
        &[],
    )
    .ok();
    wait_listed(&mesh, "the last healthy instance is not restarted");
    worker.wrote(&lines);
    mesh.skein(&["restart", "jobs", "--force"]).exits(1);
    lines.extend(["stopped", "new r2"]);
    worker.wrote(&lines);
}

#[test]
fn a_node_that_joined_later_does_not_fall_back_to_the_version_that_a_rollback_undid() {
    let mut mesh = SecureMesh::for_services(1);
    mesh.apply(&settings("old"));
    mesh.apply(&settings("undone"));
    let agent = mesh.add_agent(&[]);
    // The command cannot start on this machine in the modes `old` and `typo`.
    let script = r#"echo "$MODE" >> "$0"; [ $MODE != old -a $MODE != typo ] && exec sleep 999"#;
    let journal = mesh.dir.path().join("starts");
    let mut run = mesh.nodes[agent].run(&["jobs", "--follow-settings", "--", "sh", "-c", script]);
    run.env("SKEIN_PARENT_PID", std::process::id().to_string());
    let log = fs::File::create(journal.with_extension("log")).unwrap();
    let run = run.arg(&journal).stderr(log).spawn().unwrap();
    let worker = Worker { run, journal };
    let read = |extension| fs::read_to_string(worker.journal.with_extension(extension));
    let passes_trial = |count| {
        until("the worker has passed its trial", || {
            read("log").unwrap().matches("running with").count() >= count
        });
    };
    passes_trial(1);

    mesh.skein(&["config", "rollback", "--yes"]).ok();
    until("the worker has started again", || {
        read("").unwrap().lines().count() >= 3
    });
    assert!(read("").unwrap().starts_with("undone\nold\nold\n"));

    // Later changes fall back as usual.
    mesh.try_apply(&settings("fixed"), &[]).ok();
    passes_trial(2);
    mesh.try_apply(&settings("typo"), &[]).ok();
    until("the worker has fallen back", || {
        read("").unwrap().ends_with("typo\nfixed\n")
    });
}

#[test]
fn a_rotation_outlasts_a_failed_change() {
    let mesh = SecureMesh::for_services(1);
    let secret = |value: &str| format!("{{kind: Secret, name: s, values: {{a: {value}}}}}");
    // However slowly the command fails, it must not count as healthy before.
    let settings = |mode: &str, time: &str| {
        format!(
            "[{{kind: Service, name: jobs}}, {{kind: Settings, name: jobs, min_healthy_time: {time}, \
             env: {{MODE: {mode}, KEY: {{secret: s, key: a}}}}}}]"
        )
    };
    mesh.apply(&secret("old"));
    mesh.apply(&settings("good", "100ms"));
    let script = r#"echo "$MODE $KEY" >> "$0"; [ $MODE != bad ] && exec sleep 999"#;
    let journal = mesh.dir.path().join("starts");
    let mut run = mesh.nodes[0].run(&["jobs", "--follow-settings", "--", "sh", "-c", script]);
    run.env("SKEIN_PARENT_PID", std::process::id().to_string());
    let run = run.arg(&journal).stderr(Stdio::null()).spawn().unwrap();
    let worker = Worker { run, journal };
    worker.wrote(&["good old"]);
    wait_listed(&mesh, r#""state":"current""#);

    let failed = mesh.try_apply(&settings("bad", "1m"), &["--wait"]);
    let stderr = failed.exits(1).stderr;
    assert!(stderr.contains("`skein config rollback`"), "{stderr}");
    worker.wrote(&["good old", "bad old", "good old"]);

    let stderr = mesh.try_apply(&secret("new"), &["--wait"]).exits(1).stderr;
    assert!(stderr.contains("config rollback VERSION"), "{stderr}");
    worker.wrote(&["good old", "bad old", "good old", "bad new", "good new"]);
    let mut one_off = mesh.nodes[0].run(&["jobs", "--", "printenv", "MODE", "KEY"]);
    assert_eq!(one_off.output().unwrap().stdout, b"good\nnew\n");
}
