//! `skein lock`: exclusion with etcdctl, and every way in which its command is stopped.

use std::path::Path;
use std::process::Command;

use rustix::process::{Pid, Signal, kill_process};

use crate::etcd::etcdctl::is_missing;
use crate::harness::{Lines, Mesh, command, until, until_some};

/// Prints the key, and the ids of the guard, the command, and a daemon that it has started.
const SCRIPT: &str = "echo $SKEIN_LOCK_KEY; echo $PPID; echo $$; \
                      (setsid sh -c 'echo $$; exec sleep 600' &); exec sleep 600";
/// Outlasts every wait, so that no test passes because a lease expired.
const LONG: &str = "10m";

fn lock(mesh: &Mesh, name: &str, ttl: &str, script: &str) -> Lines {
    let flags = ["lock", name, "--ttl", ttl, "--endpoints", &mesh.endpoints()];
    Lines::spawn(command().args(flags).args(["--", "sh", "-c", script]))
}

/// Waits until the lock has `count` contenders, and returns their keys.
fn queued(mesh: &Mesh, name: &str, count: usize) -> Vec<String> {
    until_some("the queue has the expected length", || {
        let listed = mesh.skein(&["get", name, "--prefix", "--keys-only"]).ok();
        let keys: Vec<_> = listed.stdout.split_whitespace().map(String::from).collect();
        (keys.len() == count).then_some(keys)
    })
}

fn signal(pid: &str, signal: Signal) {
    kill_process(
        Pid::from_raw(pid.parse().expect("a number")).expect("a pid"),
        signal,
    )
    .expect("it is running");
}

/// A `skein lock` that is running [`SCRIPT`].
struct Holder {
    lines: Lines,
    key: String,
    guard: String,
    processes: Vec<String>,
}

impl Holder {
    fn of(lines: Lines) -> Self {
        Self {
            key: lines.next(),
            guard: lines.next(),
            processes: lines.take(2),
            lines,
        }
    }

    fn is_stopped(&self) -> bool {
        !self
            .processes
            .iter()
            .any(|pid| Path::new("/proc").join(pid).exists())
    }

    #[track_caller]
    fn ends(mut self, code: Option<i32>) {
        self.lines.rest();
        assert_eq!(self.lines.ended().code(), code);
        assert!(self.is_stopped());
    }
}

#[test]
fn a_command_runs_only_while_its_lock_is_held() {
    let mesh = Mesh::start(1);
    std::thread::scope(|scope| {
        scope.spawn(|| a_suspended_holder_loses_its_command(&mesh));
        statuses_and_tokens_are_passed_on(&mesh);
        waiters_queue_and_give_up(&mesh);
        the_command_ends_with_the_key_or_either_process(&mesh);
        if !is_missing() {
            etcdctl_uses_the_same_lock(&mesh);
        }
    });
}

fn statuses_and_tokens_are_passed_on(mesh: &Mesh) {
    let token = || {
        let script = "read code; echo $SKEIN_LOCK_TOKEN; exit $code";
        let endpoints = mesh.endpoints();
        let line = [
            "lock",
            "a",
            "--endpoints",
            &endpoints,
            "--no-wait",
            "--ttl",
            LONG,
            "--",
            "sh",
            "-c",
            script,
        ];
        let output = crate::harness::skein_with_input(&line, b"7\n").exits(7);
        output.stdout.trim().parse::<i64>().expect("a token")
    };
    let first = token();
    assert!(first < token());
    assert_eq!(lock(mesh, "a", "2500ms", "true").ended().code(), Some(2));
    assert_eq!(lock(mesh, "", LONG, "true").ended().code(), Some(2));
}

fn waiters_queue_and_give_up(mesh: &Mesh) {
    let holder = Holder::of(lock(mesh, "b", LONG, SCRIPT));
    for limit in ["--no-wait", "--wait=100ms"] {
        let line = [
            "lock",
            "b",
            "--endpoints",
            &mesh.endpoints(),
            limit,
            "--",
            "true",
        ];
        assert!(
            crate::harness::skein(&line)
                .exits(3)
                .stderr
                .contains(&holder.key)
        );
    }
    let interrupted = lock(mesh, "b", LONG, "echo ran");
    queued(mesh, "b", 2);
    interrupted.terminate();
    assert!(interrupted.rest().is_empty());
    queued(mesh, "b", 1);

    let waiter = lock(mesh, "b", LONG, "echo $ETCD_LOCK_KEY");
    let waiting_key = || {
        let mut keys = queued(mesh, "b", 2).into_iter();
        keys.find(|key| *key != holder.key).expect("two keys")
    };
    mesh.skein(&["del", &waiting_key()]).ok();
    let second = waiting_key();
    assert!(!waiter.has_line());
    holder.lines.terminate();
    assert_eq!(waiter.next(), second);
    assert!(holder.is_stopped());
    holder.ends(None);
}

fn the_command_ends_with_the_key_or_either_process(mesh: &Mesh) {
    let holder = Holder::of(lock(mesh, "c", LONG, SCRIPT));
    mesh.skein(&["del", &holder.key]).ok();
    holder.ends(Some(1));

    let holder = Holder::of(lock(mesh, "c", LONG, SCRIPT));
    signal(&holder.guard, Signal::KILL);
    holder.ends(Some(1));

    let holder = Holder::of(lock(mesh, "c", LONG, SCRIPT));
    let owner = mesh.skein(&["get", &holder.key]).ok().stdout;
    signal(
        owner.split_whitespace().last().expect("a pid"),
        Signal::KILL,
    );
    holder.ends(None);
}

fn a_suspended_holder_loses_its_command(mesh: &Mesh) {
    // The command ignores SIGTERM, and suspends the parent of its guard.
    let script = format!(
        "trap '' TERM; read _ _ _ owner _ </proc/$PPID/stat; kill -STOP $owner; echo $owner; {SCRIPT}"
    );
    let lines = lock(mesh, "d", "10s", &script);
    let owner = lines.next();
    let holder = Holder::of(lines);
    until("the guard kills the command", || holder.is_stopped());
    signal(&owner, Signal::CONT);
    holder.ends(Some(1));
}

fn etcdctl_uses_the_same_lock(mesh: &Mesh) {
    let holder = Holder::of(lock(mesh, "e", LONG, SCRIPT));
    let mut etcdctl = Command::new("etcdctl");
    etcdctl.env("ETCDCTL_API", "3");
    etcdctl.args(["--dial-timeout=20s", "--endpoints", &mesh.endpoints()]);
    let etcdctl = Lines::spawn(etcdctl.args(["lock", "e", "--ttl=600"]));
    queued(mesh, "e", 2);
    assert!(!etcdctl.has_line());
    holder.lines.terminate();
    etcdctl.next();
    assert!(holder.is_stopped());

    let waiter = lock(mesh, "e", LONG, "echo ran");
    queued(mesh, "e", 2);
    assert!(!waiter.has_line());
    etcdctl.terminate();
    assert_eq!(waiter.rest(), ["ran"]);
}
