//! `skein import etcd`, with another Skein as the source.
//!
//! `tests/system/run move-from-etcd` uses a real etcd.

use std::process::Command;
use std::sync::atomic::{AtomicBool, Ordering};

use serde_json::{Value, json};
use store_api::etcdserverpb as pb;
use store_api::mvccpb::{Event, KeyValue};
use store_client::{Client, ClientOptions, WatchError};
use tokio::runtime::Runtime;

use crate::harness::{
    CommandOutput, Lines, Mesh, SecureMesh, WAIT_TIMEOUT, command, get, real_timeouts, skein,
    until, until_some,
};

const CLUSTER: &str = "{ kind: Cluster, name: web, endpoints: ['127.0.0.1:1'] }";

/// A store of one node, and a blocking client for it.
struct Store {
    mesh: Mesh,
    client: Client,
    runtime: Runtime,
}

impl Store {
    fn start() -> Self {
        Self::of(Mesh::start(1))
    }

    fn of(mesh: Mesh) -> Self {
        let runtime = Runtime::new().unwrap();
        let options = ClientOptions {
            deadline: WAIT_TIMEOUT,
            ..ClientOptions::default()
        };
        let client = runtime.block_on(async { Client::new([mesh.endpoints()], options) });
        Self {
            mesh,
            client: client.unwrap(),
            runtime,
        }
    }

    #[track_caller]
    fn run(&self, line: &str) -> CommandOutput {
        self.mesh.skein(&line.split(' ').collect::<Vec<_>>())
    }

    /// Returns the revision of the write.
    fn put(&self, key: &[u8], value: &[u8], lease: i64) -> i64 {
        let request = pb::PutRequest {
            key: key.to_vec().into(),
            value: value.to_vec().into(),
            lease,
            ..Default::default()
        };
        let response = self.runtime.block_on(self.client.put(request)).unwrap();
        response.header.unwrap().revision
    }

    fn grant(&self, id: i64, ttl: i64) {
        let grant = self.client.lease_grant(pb::LeaseGrantRequest { id, ttl });
        self.runtime.block_on(grant).unwrap();
    }

    fn compact(&self, revision: i64) {
        let physical = true;
        let request = pb::CompactionRequest { revision, physical };
        self.runtime.block_on(self.client.compact(request)).unwrap();
    }

    /// All keys outside `/skein/`.
    fn keys(&self) -> Vec<KeyValue> {
        let request = pb::RangeRequest {
            key: "\0".into(),
            range_end: "\0".into(),
            ..Default::default()
        };
        let response = self.runtime.block_on(self.client.range(request));
        let mut kvs = response.unwrap().kvs;
        kvs.retain(|kv| !kv.key.starts_with(b"/skein/"));
        kvs
    }

    /// The events below `app/` in a range of revisions, the last of which must have one.
    fn events(&self, first: i64, last: i64) -> Result<Vec<Event>, WatchError> {
        let mut watcher = self.client.watch(pb::WatchCreateRequest {
            key: "app/".into(),
            range_end: "app0".into(),
            start_revision: first,
            ..Default::default()
        });
        let mut events = Vec::new();
        while watcher.next_revision() <= last {
            let next = async { tokio::time::timeout(WAIT_TIMEOUT, watcher.next()).await };
            events.extend(self.runtime.block_on(next).expect("an event")?.events);
        }
        Ok(events)
    }

    fn import_command(&self, source: &Self, flags: &[&str]) -> Command {
        let mut command = command();
        command.args(["import", "etcd", "--from", &source.mesh.endpoints()]);
        command.args(["--endpoints", &self.mesh.endpoints()]);
        command.args(flags);
        command
    }

    fn import(&self, source: &Self, flags: &[&str]) -> CommandOutput {
        self.import_command(source, flags).output().unwrap().into()
    }

    /// Starts `--follow`, and waits until it has caught up.
    fn follow(&self, source: &Self) -> Lines {
        let lines = Lines::spawn(&mut self.import_command(source, &["--follow", "-o", "json"]));
        assert_eq!(state(&lines.next()), "following");
        lines
    }
}

fn state(line: &str) -> Value {
    serde_json::from_str::<Value>(line).unwrap()["state"].take()
}

#[track_caller]
fn assert_fails(output: CommandOutput, code: i32, text: &str) {
    let stderr = output.exits(code).stderr;
    assert!(stderr.contains(text), "{stderr}");
}

#[test]
fn keys_leases_and_users_arrive_and_watches_resume() {
    let (source, target) = (Store::start(), Store::start());
    target.mesh.apply(CLUSTER);
    source.grant(7, 600);
    source.grant(8, 900);
    for number in 0..150 {
        source.put(format!("app/{}", number % 100).as_bytes(), b"old", 0);
    }
    source.put(b"\0", b"", 0);
    source.put(b"\xff\xfe", b"\xff\0", 0);
    source.put(b"large/1", &vec![1; 1_400_000], 0);
    source.mesh.apply(CLUSTER);
    let compacted = source.put(b"large/2", &vec![2; 700_000], 0);
    source.compact(compacted);
    source.run("del app/1 --prefix").ok();
    let last = source.put(b"app/leased", b"new", 7);
    for line in [
        "role add app",
        "role grant-permission app readwrite / --prefix",
        "user add ann --no-password",
        "user grant-role ann app",
    ] {
        source.run(line).ok();
    }

    assert_fails(target.import(&source, &[]), 3, "--allow-partial");
    let flags = ["--allow-partial", "-o", "json"];
    let report = target.import(&source, &flags).ok().json();
    assert!(target.keys() == source.keys(), "the keys differ");
    assert_eq!(report["keys"], source.keys().len());
    assert_eq!(report["leases"], 2);
    assert_eq!(report["source_revision"], last);
    assert_eq!(report["users_without_password"], json!(["ann"]));
    assert_eq!(report["warnings"].as_array().unwrap().len(), 2, "{report}");
    let user = target.run("user get ann -o json").ok().json();
    assert_eq!(user["roles"], json!(["app"]));
    let role = target.run("role get app -o json").ok().json();
    assert_eq!(role["permissions"][0]["range_end"], "/skein/");
    assert_eq!(role["permissions"][1]["key"], "/skein0");
    target.run("config get Cluster web").ok();

    let history = source.events(compacted + 1, last).unwrap();
    assert_eq!(target.events(compacted + 1, last).unwrap(), history);
    let too_old = target.events(compacted, last);
    assert!(matches!(too_old, Err(WatchError::Compacted { .. })));
    let next = target.put(b"app/next", b"", 8);
    assert_eq!(target.events(last + 1, next).unwrap().len(), 1);
    let ttl = target.runtime.block_on(target.client.lease_keep_alive(7));
    assert_eq!(ttl.unwrap().as_secs(), 600);

    assert_fails(target.import(&source, &["--allow-partial"]), 3, "/skein/");
}

#[test]
fn following_survives_interruptions_until_another_run_cuts_over() {
    real_timeouts();
    let (mut source, mut target) = (Store::start(), Store::start());
    source.put(b"app/a", b"1", 0);
    source.put(b"app/b", b"1", 0);
    let mut interrupted = target.follow(&source);
    interrupted.terminate();
    assert_eq!(interrupted.ended().code(), Some(1));
    assert_fails(target.run("put key value --timeout 2s"), 1, "import");

    // The delete is lost to the compaction, so only a new copy can be right.
    source.run("del app/a").ok();
    let compacted = source.put(b"app/b", b"2", 0);
    source.compact(compacted);
    let mut follower = target.follow(&source);
    source.put(b"app/c", b"1", 0);
    for store in [&mut source, &mut target] {
        store.mesh.nodes[0].kill();
        store.mesh.nodes[0].start();
        store.mesh.wait_formed();
    }
    source.run("del app/b").ok();
    source.grant(7, 600);
    let last = source.put(b"app/c", b"2", 7);

    let cut_over = target.import(&source, &[]).ok();
    assert!(cut_over.stderr.contains("resuming"), "{}", cut_over.stderr);
    assert_eq!(state(&follower.next()), "taken_over");
    assert!(follower.ended().success());
    assert_eq!(target.keys(), source.keys());
    let history = source.events(compacted + 1, last).unwrap();
    assert_eq!(target.events(compacted + 1, last).unwrap(), history);
}

#[test]
fn a_secure_mesh_keeps_serving_and_loses_its_leader_during_an_import() {
    real_timeouts();
    let site = |body: &str| {
        format!(
            "{{ kind: Listener, name: edge, bind: ':8080', protocol: http }}\n---\n\
             {{ kind: VirtualHost, name: site, domains: [site], \
                routes: [{{ respond: {{ status: 200, body: {body} }} }}] }}"
        )
    };
    let (source, mut mesh) = (Store::start(), SecureMesh::start(3));
    let serves = |mesh: &Mesh, body: &str| {
        let responses = mesh.addresses(8080).into_iter();
        responses
            .map(|address| get(address, "site", "/"))
            .all(|it| it.is_ok_and(|it| it.body == body))
    };
    mesh.apply(&site("before"));
    source.put(b"app/a", b"1", 0);
    let from = source.mesh.endpoints();
    let import = ["import", "etcd", "--from", &from];
    assert_fails(mesh.login("viewer").skein(&import), 1, "denied");
    let admin = mesh.login("admin");
    let mut follower = Lines::spawn(admin.command().args(import).arg("--follow"));
    assert!(follower.next().contains("caught up"));

    until("status shows the import", || {
        admin
            .skein(&["status"])
            .stdout
            .contains("skein import etcd")
    });
    // The command retries until its timeout. On a slow machine, its first attempt can take that long.
    let refused = until_some("a server responds to the change", || {
        let result = mesh
            .try_apply(&site("during"), &["--timeout", "3s"])
            .exits(1);
        Some(result).filter(|it| !it.stderr.contains("no response within"))
    });
    assert_fails(refused, 1, "import");
    let leader = mesh.leader();
    mesh.nodes[leader].kill();
    source.put(b"app/b", b"2", 0);
    mesh.nodes[leader].start();
    until("every node serves", || serves(&mesh, "before"));

    let report = admin.skein(&import).ok().stdout;
    assert!(report.contains("clients now need a user"), "{report}");
    assert!(report.contains("every viewer login"), "{report}");
    assert!(follower.ended().success());
    let copied = mesh.nodes[leader].skein(&["get", "app/b"]).ok();
    assert_eq!(copied.stdout, source.run("get app/b").ok().stdout);
    mesh.apply(&site("after"));
    until("every node has the change", || serves(&mesh, "after"));
    admin.skein(&["config", "rollback", "--wait"]).ok();
    until("every node has rolled back", || serves(&mesh, "before"));
}

#[test]
fn a_source_that_is_still_written_to_is_not_cut_over() {
    let (source, target) = (Store::start(), Store::start());
    let is_done = AtomicBool::new(false);
    let (refused, aborted, rehearsal) = std::thread::scope(|scope| {
        scope.spawn(|| {
            while !is_done.load(Ordering::Relaxed) {
                source.put(b"app/busy", b"", 0);
                std::thread::sleep(std::time::Duration::from_millis(50));
            }
        });
        let flags = ["--allow-writes", "--bump-revision=1000000", "-o", "json"];
        let outputs = (
            target.import(&source, &[]),
            target.run("import etcd --abort -o json"),
            target.import(&source, &flags),
        );
        is_done.store(true, Ordering::Relaxed);
        outputs
    });
    assert_fails(refused, 1, "`app/busy` changed");
    assert_eq!(aborted.ok().json()["discarded"], true);
    let copied = rehearsal.ok().json()["source_revision"].as_i64().unwrap();
    assert_eq!(target.keys()[0].mod_revision, copied);
    let next = target.put(b"app/next", b"", 0);
    assert!(next > copied + 1_000_000);
    let stale = target.events(copied + 2, next);
    assert!(matches!(stale, Err(WatchError::Compacted { .. })));
}

#[test]
fn an_import_disables_neither_a_pending_rollback_nor_the_lockout_check() {
    let (source, target) = (Store::start(), Store::start());
    source.run("user add root --no-password").ok();
    source.run("user grant-role root root").ok();
    let unconfirmed = ["--confirm-within", "1h"];
    target.mesh.try_apply(CLUSTER, &unconfirmed).ok();
    assert_fails(target.import(&source, &[]), 3, "skein config confirm");
    target.run("config confirm").ok();
    target.import(&source, &["--allow-writes"]).ok();

    assert_fails(target.run("auth enable"), 1, "skein user passwd root");
    target.run("user passwd root --new-password secret").ok();
    target.run("auth enable").ok();
}

#[test]
fn a_restart_skips_history_that_exceeds_the_quota() {
    let source = Store::start();
    let mut mesh = Mesh::prepare(1).with(&["--quota", "1MiB"]);
    mesh.nodes[0].start();
    mesh.wait_formed();
    let target = Store::of(mesh);
    for _ in 0..3 {
        source.put(b"app/a", &vec![1; 1_100_000], 0);
    }
    source.put(b"app/a", b"small", 0);
    assert_fails(target.import(&source, &[]), 1, "--restart");
    let flags = ["--restart", "--allow-writes"];
    target.import(&source, &flags).ok();
    assert_eq!(target.keys(), source.keys());
}

#[test]
fn a_wrong_source_is_reported_and_leaves_the_store_open() {
    let target = Store::start();
    let from = |source: &str| target.run(&format!("import etcd --from {source}"));
    let closed = target.mesh.nodes[0].address(2399).to_string();
    assert_fails(from(&closed), 1, "check --from");
    assert_fails(from("backup.db"), 2, "snapshot restore");
    assert_fails(from(&format!("{closed} --from-user root")), 2, "password");
    let with_password = from(&format!("http://root:hunter2@{closed}")).exits(2);
    assert!(!with_password.stderr.contains("hunter2"));
    assert_fails(target.import(&target, &[]), 3, "--endpoints");
    skein(&["import", "etcd"]).exits(2);
    let aborted = target.run("import etcd --abort -o json").ok().json();
    assert_eq!(aborted["discarded"], false);
    target.put(b"key", b"value", 0);
}
