//! `skein watch` with `--initial` and with a command.

use std::fs;

use rustix::process::Signal;
use store_api::etcdserverpb::CompactionRequest;
use store_client::{Client, ClientOptions};

use crate::harness::{CommandOutput, Lines, Mesh, WAIT_TIMEOUT, command, real_timeouts};

#[test]
fn initial_values_and_changes_reach_a_command_once_and_in_order() {
    real_timeouts();
    let mut mesh = Mesh::start(1);
    a_key_may_follow_the_separator(&mesh);
    a_command_gets_the_exact_value_and_its_failure_ends_the_watch(&mesh);

    let gate = mesh.dir.path().join("gate");
    let script = r#"echo "$SKEIN_WATCH_EVENT $SKEIN_WATCH_KEY $(cat)"
        while [ ! -e "$0" ] && kill -0 $PPID; do sleep 0.05; done"#;
    let watch = |mesh: &Mesh| {
        let mut command = command();
        command.env("SKEIN_ENDPOINTS", mesh.endpoints());
        command.args(["watch", "a/", "--prefix", "--initial", "--", "sh", "-c"]);
        Lines::spawn(command.arg(script).arg(&gate))
    };
    put(&mesh, "a/kept", "1");
    put(&mesh, "a/gone", "1");
    // Each waits in its first command: after the read, and before the watch.
    let overtaken = watch(&mesh);
    assert_eq!(overtaken.next(), "put a/kept 1");
    mesh.skein(&["del", "a/gone"]).ok();
    compact(&mesh, put(&mesh, "a/new", "1"));
    let slow = watch(&mesh);
    assert_eq!(slow.next(), "put a/kept 1");
    put(&mesh, "a/new", "2");
    put(&mesh, "a/new", "3");
    fs::write(&gate, "").expect("written");
    assert_eq!(slow.take(3), ["put a/new 1", "put a/new 2", "put a/new 3"]);
    assert_eq!(
        overtaken.take(3),
        ["put a/gone 1", "put a/new 3", "delete a/gone "]
    );

    mesh.nodes[0].kill();
    mesh.nodes[0].start();
    mesh.wait_formed();
    mesh.skein(&["del", "a/new"]).ok();
    assert_eq!([slow.next(), overtaken.next()], ["delete a/new "; 2]);
}

#[test]
fn a_quiet_watch_outlasts_a_compaction_and_exits_only_if_it_may_have_missed_an_event() {
    real_timeouts();
    let mut mesh = Mesh::start(1);
    let revision = put(&mesh, "quiet", "1");
    let mut command = command();
    command.env("SKEIN_ENDPOINTS", mesh.endpoints());
    command.args([
        "watch",
        "quiet",
        "--timeout=60s",
        "--rev",
        &revision.to_string(),
    ]);
    let mut watch = Lines::spawn(&mut command);
    assert_eq!(watch.next(), "put\tquiet\t1");
    let restart = |mesh: &mut Mesh| {
        mesh.nodes[0].kill();
        mesh.nodes[0].start();
        mesh.wait_formed();
    };

    put(&mesh, "busy", "1");
    compact(&mesh, put(&mesh, "busy", "2"));
    // Nothing shows when the notification has been sent, but it precedes this round trip.
    put(&mesh, "busy", "3");
    restart(&mut mesh);
    put(&mesh, "quiet", "2");
    assert_eq!(watch.next(), "put\tquiet\t2");

    watch.signal(Signal::STOP);
    restart(&mut mesh);
    mesh.skein(&["del", "quiet"]).ok();
    compact(&mesh, put(&mesh, "busy", "4"));
    watch.signal(Signal::CONT);
    assert!(!watch.ended().success());
}

fn a_key_may_follow_the_separator(mesh: &Mesh) {
    run(mesh, &["put", "--", "-key", "v"]).ok();
    let watch = |rest: &[&str]| run(mesh, &[&["watch", "--rev=1", "--limit=1"], rest].concat());
    assert_eq!(watch(&["--", "-key"]).ok().stdout, "put\t-key\tv\n");
    assert_eq!(watch(&["--", "-key", "--", "cat"]).ok().stdout, "v");
    watch(&["--", "echo", "changed"]).exits(2);
    watch(&[]).exits(2);
}

fn a_command_gets_the_exact_value_and_its_failure_ends_the_watch(mesh: &Mesh) {
    let value = Vec::from_iter((0..=255_u8).cycle().take(300_000));
    let stored = mesh.skein_with_input(&["put", "blob", "-", "-o", "json"], &value);
    let revision = stored.ok().json()["revision"].to_string();
    let script = "cat > blob; echo $SKEIN_WATCH_REVISION; exit 7";
    let failed = run(
        mesh,
        &["watch", "blob", "--initial", "--", "sh", "-c", script],
    )
    .exits(1);
    assert_eq!(failed.stdout.trim(), revision);
    assert!(failed.stderr.contains(&format!("--rev {revision},")));
    assert!(fs::read(mesh.dir.path().join("blob")).expect("written") == value);
}

/// Runs `skein` in the mesh's directory, without appending flags.
fn run(mesh: &Mesh, arguments: &[&str]) -> CommandOutput {
    let mut command = command();
    command.env("SKEIN_ENDPOINTS", mesh.endpoints());
    command.current_dir(mesh.dir.path()).args(arguments);
    command.output().expect("skein runs").into()
}

/// Returns the revision.
fn put(mesh: &Mesh, key: &str, value: &str) -> i64 {
    let result = mesh.skein(&["put", key, value, "-o", "json"]).ok().json();
    result["revision"].as_i64().expect("a revision")
}

fn compact(mesh: &Mesh, revision: i64) {
    let options = ClientOptions {
        deadline: WAIT_TIMEOUT,
        ..ClientOptions::default()
    };
    let request = CompactionRequest {
        revision,
        physical: true,
    };
    let runtime = tokio::runtime::Runtime::new().expect("a runtime");
    runtime.block_on(async {
        let client = Client::new(&[mesh.endpoints()], options).expect("a valid endpoint");
        client.compact(request).await.expect("compacted");
    });
}
