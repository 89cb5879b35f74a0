//! Full disks: the node's store waits for free space while the proxy keeps serving.
//!
//! Each test uses a real tmpfs in the node's own mount namespace.

use std::fs::File;
use std::io::{ErrorKind, Write};

use rustix::process::Signal;

use crate::harness::{Mesh, Node, Traffic, Upstream, get, real_timeouts, skein, until, until_some};

/// Whether this user cannot create such a tmpfs, as in most containers.
pub(super) fn cannot_mount() -> bool {
    let mut mount = Node::mount_namespace();
    mount.args(["mount", "-t", "tmpfs", "small", "/tmp"]);
    testkit::cannot_run(&mut mount, "this user cannot mount a tmpfs with `unshare`")
}

/// Starts three serving nodes. The last has small log segments, so that it notices a full disk
/// quickly. The others keep their whole log, so it gets entries from them however late it returns.
/// A snapshot would never reach its log, and so would not pause its store.
fn mesh() -> (Mesh, Upstream) {
    let mut mesh = Mesh::prepare(3);
    let last = mesh.nodes.pop().unwrap();
    mesh.nodes.push(last.with(&["--wal-segment-size", "16KiB"]));
    for node in &mut mesh.nodes {
        node.start();
    }
    mesh.wait_formed();
    let upstream = Upstream::start("up", (mesh.subnet.ip(100), 8000));
    mesh.apply(&upstream.config());
    (mesh, upstream)
}

/// Fills the node's disk. The node then frees some space by removing its backend.
fn fill(node: &Node) {
    let path = node.small_disk().join("ballast");
    let mut ballast = File::options()
        .create(true)
        .append(true)
        .open(path)
        .unwrap();
    for size in [65_536, 512] {
        let full = loop {
            if let Err(error) = ballast.write_all(&vec![1; size]) {
                break error;
            }
        };
        assert_eq!(full.kind(), ErrorKind::StorageFull);
    }
}

fn free_space(node: &Node) {
    std::fs::remove_file(node.small_disk().join("ballast")).unwrap();
}

fn is_paused(node: &Node) -> bool {
    let log = node.log();
    log.rfind("the store waits for free space") > log.rfind("the store can write again")
}

fn serves(node: &Node) -> bool {
    get(node.address(8080), "any", "/").is_ok_and(|response| response.status == 200)
}

#[test]
fn a_full_disk_pauses_the_store_of_that_node_but_not_its_traffic() {
    if cannot_mount() {
        return;
    }
    real_timeouts();
    let (mut mesh, _upstream) = mesh();
    let full = 2;
    mesh.nodes[full].stop();
    mesh.nodes[full].start_on_small_disk("true");
    mesh.wait_formed();
    let traffic = Traffic::start_light(&mesh.addresses(8080), "any");
    traffic.wait_for(30);
    let value = "x".repeat(10_000);
    let name = mesh.nodes[full].name.clone();
    until("every node reports the error", || {
        fill(&mesh.nodes[full]);
        // The other nodes keep accepting writes, whichever was the leader.
        mesh.skein(&["put", "much", &value]);
        mesh.nodes.iter().all(|node| {
            let output = node.status_of(&name);
            output.is_some_and(|output| {
                let detached = output["role"] == "none" && output["state"] == "STALE";
                let error = output["store_error"].as_str().unwrap_or_default();
                detached && error.contains("free some disk space")
            })
        })
    });
    let other = (full + 1) % 3;
    until("the others have a leader", || {
        mesh.nodes[other].skein(&["put", "after", "yes"]).code == 0
    });
    // A write sent to the full node fails over, because nothing was proposed there.
    let (here, there) = (mesh.nodes[full].client(), mesh.nodes[other].client());
    let put = ["put", "after", "yes"];
    let endpoints = format!("{here},{there}");
    skein(&[&put[..], &["--endpoints", &endpoints]].concat()).ok();
    let refused = mesh.nodes[full].skein(&put).exits(1).stderr;
    let is_sure = !refused.contains("unknown");
    assert!(is_sure, "the outcome must be definite: {refused}");
    // The other nodes keep sending it their writes.
    let before = mesh.nodes[full].log().len();
    for value in 0..20 {
        let put = ["put", "more", &value.to_string()];
        mesh.nodes[other].skein(&put).ok();
    }
    let log = mesh.nodes[full].log().split_off(before);
    let errors = log.matches("ERROR").count();
    assert!(errors < 5, "the error is logged repeatedly: {log}");

    free_space(&mesh.nodes[full]);
    mesh.wait_synced();
    until("the node has caught up", || {
        let read = mesh.nodes[full].skein(&["get", "more", "--local"]);
        read.stdout.trim() == "19"
    });
    traffic.wait_for(100);
    traffic.stop_without_failures();
    assert!(mesh.nodes[full].stop().success(), "the node stops cleanly");
}

/// The last applied entries are not in the node's log, and the other members, which have them, are
/// frozen.
#[test]
fn a_reopened_store_never_serves_older_state_than_before_the_disk_was_full() {
    if cannot_mount() {
        return;
    }
    real_timeouts();
    let (mut mesh, _upstream) = mesh();
    let full = 2;
    mesh.nodes[full].stop();
    // The node receives all these entries at once, already committed.
    let written = 40;
    for number in 1..=written {
        mesh.nodes[0].put("count", &format!("{number:1000}"));
    }
    mesh.nodes[full].start_on_small_disk("dd if=/dev/zero of=ballast bs=4k");
    let [damaged, first, second] = [full, 0, 1].map(|index| &mesh.nodes[index]);
    let count = || {
        let read = damaged.skein(&["get", "count", "--local", "--timeout", "1s"]);
        match read.code {
            0 => Some(read.stdout.trim().parse::<u32>().unwrap()),
            // The key is not there yet.
            4 => Some(0),
            _ => None,
        }
    };
    until("the node serves traffic", || serves(damaged));
    until("the node notices the full disk", || {
        fill(damaged);
        first.skein(&["put", "much", &"x".repeat(10_000)]).ok();
        // The store may have removed its backend before it paused, and would reopen in that space.
        is_paused(damaged) && {
            fill(damaged);
            is_paused(damaged)
        }
    });
    let shown = until_some("the paused store serves a local read", count);
    first.signal(Signal::STOP);
    second.signal(Signal::STOP);
    let starts = || damaged.log().matches("node started").count();
    let before = starts();
    free_space(damaged);
    until("its store is open again", || starts() > before);
    for _ in 0..3 {
        let now = count();
        assert!(now.is_none_or(|now| now >= shown), "{now:?} after {shown}");
    }
    first.signal(Signal::CONT);
    second.signal(Signal::CONT);
    until("the node has caught up", || count() == Some(written));
}

#[test]
fn a_node_started_on_a_full_disk_serves_and_recovers_when_space_is_freed() {
    if cannot_mount() {
        return;
    }
    real_timeouts();
    let (mut mesh, _upstream) = mesh();
    mesh.nodes[2].stop();
    mesh.skein(&["put", "k", "v"]).ok();
    mesh.nodes[2].start_on_small_disk("dd if=/dev/zero of=ballast bs=4k");
    let damaged = &mesh.nodes[2];
    until("the node serves traffic", || serves(damaged));
    let value = "x".repeat(10_000);
    until("the node notices the full disk", || {
        fill(damaged);
        mesh.nodes[0].skein(&["put", "much", &value]).ok();
        damaged.log().contains("the store waits for free space")
    });
    assert!(serves(damaged));
    free_space(damaged);
    mesh.wait_synced();
    assert!(mesh.nodes[2].stop().success(), "the node stops cleanly");
}

#[test]
fn a_node_on_a_read_only_disk_serves_and_recovers_when_it_is_writable() {
    if cannot_mount() {
        return;
    }
    real_timeouts();
    let (mut mesh, _upstream) = mesh();
    mesh.nodes[2].stop();
    // File systems are remounted read-only after an error. In a user namespace, the kernel refuses
    // the old options that `mount` would repeat.
    mesh.nodes[2].start_on_small_disk("mount --options-mode ignore -o remount,ro .");
    let damaged = &mesh.nodes[2];
    until("the node serves traffic", || serves(damaged));
    until("the cause is logged", || {
        damaged.log().contains("is not writable")
    });
    damaged.run_on_disk("mount --options-mode ignore -o remount,rw .");
    mesh.wait_synced();
    assert!(serves(damaged));
    assert!(mesh.nodes[2].stop().success(), "the node stops cleanly");
}

#[test]
fn the_backend_gives_its_space_to_the_log_and_returns_later() {
    if cannot_mount() {
        return;
    }
    real_timeouts();
    let mut mesh = Mesh::prepare(1).with(&["--wal-segment-size", "256KiB"]);
    std::fs::create_dir(&mesh.nodes[0].data).unwrap();
    mesh.nodes[0].start_on_small_disk("true");
    mesh.wait_formed();
    let node = &mesh.nodes[0];
    let put = || node.skein(&["put", "a", &"x".repeat(100_000)]).ok();
    let written = node.small_disk().join("rows.written");
    let backend_bytes = || {
        node.small_disk()
            .join("rows/db")
            .metadata()
            .map_or(0, |it| it.len())
    };
    (0..6).for_each(|_| drop(put()));
    until("the backend has the values", || backend_bytes() > 600_000);
    fill(node);
    until("the backend is removed", || backend_bytes() == 0);
    // These need another segment.
    (0..3).for_each(|_| drop(put()));
    assert!(!node.has_logged(&["the disk is full"]));
    free_space(node);
    until("the backend is rebuilt", || written.exists());
}
