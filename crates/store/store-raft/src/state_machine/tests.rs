//! Tests of applying entries, snapshots, state replacement and version checks.

use bytes::Bytes;
use futures_util::stream;
use openraft::storage::{IOFlushed, RaftLogStorage, RaftSnapshotBuilder};
use store_disk::{DataDir, Wal, WalOptions};
use store_mvcc::{Op, PutOp, SetVersionOp, TickOp, TxnOp};
use tempfile::TempDir;

use super::*;
use crate::types::{Entry, LeaderId};

fn machine() -> (TempDir, StateMachine) {
    let dir = tempfile::tempdir().unwrap();
    let data = DataDir::open(dir.path()).unwrap();
    let snapshots = SnapshotStore::open(&data).unwrap();
    let wal = Wal::open(&data, WalOptions::default()).unwrap().0;
    let log = LogStore::new(wal, snapshots.clone());
    let state = State::empty();
    let published = Published::new(&state);
    let version = Version::FIRST;
    let machine = StateMachine::new(version, state, published, snapshots, log).unwrap();
    (dir, machine)
}

fn entry(index: u64, batch: &pb::Batch) -> Entry {
    let leader = LeaderId {
        term: 1,
        node_id: model::NodeId(1),
    };
    let batch = EncodedBatch(Bytes::from(batch.encode_to_vec()));
    Entry {
        log_id: LogId::new(leader, index),
        payload: EntryPayload::Normal(batch),
    }
}

fn put(key: &'static str) -> pb::Proposal {
    convert::proposal_to_pb(&Proposal::new(Command::Put(PutOp::new(key, "v"))))
}

async fn apply(machine: &mut StateMachine, entries: Vec<Entry>) -> io::Result<()> {
    machine
        .apply(stream::iter(
            entries.into_iter().map(|entry| Ok((entry, None))),
        ))
        .await
}

#[tokio::test]
async fn each_proposal_in_an_entry_gets_its_own_revision() {
    let (_dir, mut machine) = machine();
    let batch = pb::Batch {
        proposals: vec![put("a"), put("b")],
        ..pb::Batch::default()
    };
    apply(&mut machine, vec![entry(1, &batch), entry(2, &batch)])
        .await
        .unwrap();
    let image = machine.published.images.borrow().clone();
    assert_eq!((image.revision(), image.len()), (5, 2));
    assert_eq!(*machine.published.applied.borrow(), 2);
}

/// How often another task on the only thread is polled before the first image is published, when
/// applying `entries` entries of `txns` transactions with `puts` puts each.
async fn other_task_polls(entries: u64, txns: usize, puts: usize) -> usize {
    let (_dir, mut machine) = machine();
    let put = |key: usize| Op::Put(PutOp::new(key.to_string(), ""));
    let txn = Command::Txn(TxnOp {
        success: (0..puts).map(put).collect(),
        ..TxnOp::default()
    });
    let batch = pb::Batch {
        proposals: vec![convert::proposal_to_pb(&Proposal::new(txn)); txns],
        ..pb::Batch::default()
    };
    let entries = (1..=entries).map(|index| entry(index, &batch)).collect();
    let working = tokio::spawn(async move {
        let applied = machine.published.applied.subscribe();
        let other = tokio::spawn(async move {
            let mut runs = 0;
            while *applied.borrow() == 0 {
                runs += 1;
                tokio::task::yield_now().await;
            }
            runs
        });
        apply(&mut machine, entries).await.unwrap();
        other.await.unwrap()
    });
    working.await.unwrap()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 1)]
async fn an_expensive_apply_does_not_starve_other_tasks() {
    assert!(other_task_polls(50, 1, 3_000).await > 0);
    assert!(other_task_polls(1, 1_000, 100).await > 0);
    assert!(other_task_polls(50, 1, 1_500).await > 0);
    assert_eq!(other_task_polls(5, 10, 30).await, 0);
}

#[tokio::test]
async fn apply_yields_after_each_chunk() {
    let (_dir, mut machine) = machine();
    let applied = machine.published.applied.subscribe();
    let last = 10 * APPLY_ENTRIES as u64;
    let other = tokio::spawn(async move {
        let mut seen = vec![0];
        while seen.last() != Some(&last) {
            seen.push(*applied.borrow());
            tokio::task::yield_now().await;
        }
        seen.dedup();
        seen.len()
    });
    let entries = (1..=last).map(|index| entry(index, &pb::Batch::default()));
    apply(&mut machine, entries.collect()).await.unwrap();
    assert_eq!(other.await.unwrap(), 11);
}

#[tokio::test]
async fn ignores_lease_time_measured_in_another_term() {
    let (_dir, mut machine) = machine();
    let tick = |from_ms, term| {
        let op = TickOp {
            from_ms,
            advance_ms: 500,
            term,
        };
        convert::proposal_to_pb(&Proposal::new(Command::Tick(op)))
    };
    let batch = pb::Batch {
        proposals: vec![tick(0, 1), tick(500, 2), tick(500, 0)],
        ..pb::Batch::default()
    };
    apply(&mut machine, vec![entry(1, &batch)]).await.unwrap();
    let image = machine.published.images.borrow().clone();
    assert_eq!(image.meta().lease_clock_ms, 500);
}

#[tokio::test]
async fn an_unknown_command_stops_apply_and_changes_nothing() {
    let (_dir, mut machine) = machine();
    // Field 14 of a proposal does not exist yet.
    let newer = pb::Proposal::decode(&b"\x72\x03abc"[..]).unwrap();
    let batch = pb::Batch {
        proposals: vec![put("a"), newer],
        ..pb::Batch::default()
    };
    let error = apply(&mut machine, vec![entry(1, &batch)])
        .await
        .unwrap_err();
    let text = error.to_string();
    assert!(
        text.contains("log entry 1") && text.contains("version"),
        "{text}"
    );
    assert_eq!(machine.state().applied_index(), 0);
    assert!(machine.state().image.is_empty());
}

#[tokio::test]
async fn an_entry_that_requires_a_newer_version_stops_apply() {
    let (_dir, mut machine) = machine();
    let mut batch = pb::Batch {
        proposals: vec![put("a")],
        needs: Some(pb::Version { major: 0, minor: 1 }),
        ..pb::Batch::default()
    };
    apply(&mut machine, vec![entry(1, &batch)]).await.unwrap();
    batch.needs = Some(pb::Version { major: 0, minor: 2 });
    let error = apply(&mut machine, vec![entry(2, &batch)])
        .await
        .unwrap_err();
    assert_eq!(
        error.to_string(),
        "failed to apply log entry 2 (it needs version 0.2 or newer); this node runs version \
         0.1: run version 0.2 to continue from this entry"
    );
    assert_eq!(machine.state().applied_index(), 1);
}

#[tokio::test]
async fn a_snapshot_transfers_the_state_and_applied_index() {
    let (_dir, mut machine) = machine();
    let batch = pb::Batch {
        proposals: vec![put("a")],
        ..pb::Batch::default()
    };
    apply(&mut machine, vec![entry(1, &batch)]).await.unwrap();
    let built = machine
        .get_snapshot_builder()
        .await
        .build_snapshot()
        .await
        .unwrap();
    assert_eq!(built.meta.last_log_id.unwrap().index, 1);

    let (_other_dir, mut other) = self::machine();
    let writer = match built.snapshot {
        SnapshotFile::Published(snapshot) => {
            let mut writer = other.snapshots.begin(1, snapshot.meta()).unwrap();
            for block in snapshot.blocks() {
                io::Write::write_all(&mut writer, &block.unwrap()).unwrap();
            }
            writer
        }
        SnapshotFile::Received(_) => unreachable!("a built snapshot is published"),
    };
    assert!(other.snapshots.newest().is_none());
    other
        .install_snapshot(&built.meta, SnapshotFile::Received(writer.seal().unwrap()))
        .await
        .unwrap();
    assert_eq!(other.snapshots.newest().unwrap().index(), 1);
    assert!(other.published.images.borrow().get(b"a").is_some());
    assert_eq!(*other.published.applied.borrow(), 1);
}

#[tokio::test]
async fn replaces_the_state_and_replays_the_log_on_it() {
    let (_dir, mut healthy) = machine();
    let batch = |key| pb::Batch {
        proposals: vec![put(key)],
        ..pb::Batch::default()
    };
    let first = vec![entry(1, &batch("a")), entry(2, &batch("b"))];
    apply(&mut healthy, first.clone()).await.unwrap();
    let (old, newest) = (healthy.state(), 4);
    let checkpoint = pb::Batch {
        checkpoint: true,
        ..batch("d")
    };
    let rest = vec![entry(3, &batch("c")), entry(newest, &checkpoint)];
    apply(&mut healthy, rest.clone()).await.unwrap();
    let marked = healthy.published.checkpoints.borrow().clone().unwrap();
    assert_eq!((marked.applied_index(), marked.image.len()), (newest, 4));

    // This member has the same log, but applied something different.
    let (_dir, mut corrupt) = machine();
    let wrong = vec![entry(1, &batch("x")), entry(2, &batch("b"))];
    apply(&mut corrupt, wrong).await.unwrap();
    apply(&mut corrupt, rest.clone()).await.unwrap();
    let before = corrupt.state();
    let gap = corrupt.replace(old.clone()).unwrap_err();
    assert!(gap.contains("entry 3"), "{gap}");
    assert!(corrupt.state().image == before.image, "nothing has changed");
    let log = &mut corrupt.log;
    let entries = first.into_iter().chain(rest);
    log.append(entries, IOFlushed::noop()).await.unwrap();
    log.barrier().await.unwrap();
    let ahead = State {
        applied: entry(5, &batch("e")).log_id.into(),
        ..old.clone()
    };
    let ahead = corrupt.replace(ahead).unwrap_err();
    assert!(ahead.contains("entry 5"), "{ahead}");
    corrupt.replace(old).unwrap();
    assert!(corrupt.state().image == healthy.state().image);
    assert_eq!(corrupt.state().applied, healthy.state().applied);
    assert_eq!(corrupt.state().generation, before.generation + 1);
    let published = corrupt.published.images.borrow().clone();
    assert!(published == healthy.state().image);
}

/// An entry that sets the cluster version to 0.`minor`.
fn version_entry(index: u64, minor: u16, downgrade: bool) -> Entry {
    let version = Version { major: 0, minor };
    let step = Command::SetClusterVersion(SetVersionOp { version, downgrade });
    let batch = pb::Batch {
        proposals: vec![convert::proposal_to_pb(&Proposal::new(step))],
        ..pb::Batch::default()
    };
    entry(index, &batch)
}

async fn logged(machine: &mut StateMachine, entries: &[Entry]) {
    let entries = entries.iter().cloned();
    machine
        .log
        .append(entries, IOFlushed::noop())
        .await
        .unwrap();
    machine.log.barrier().await.unwrap();
}

const TOO_OLD: &str = "this node runs version 0.1, but the cluster version is 0.2: run version 0.2 or the \
     next minor version";

#[tokio::test]
async fn tolerates_a_newer_cluster_version_that_the_log_later_reverts() {
    let batch = pb::Batch {
        proposals: vec![put("a")],
        ..pb::Batch::default()
    };
    let (up, down) = (version_entry(1, 2, false), version_entry(3, 1, true));
    let there_and_back = [up.clone(), entry(2, &batch), down, entry(4, &batch)];

    let (_dir, mut machine) = machine();
    logged(&mut machine, &there_and_back[..2]).await;
    let stopped = apply(&mut machine, vec![up.clone()]).await.unwrap_err();
    assert_eq!(stopped.to_string(), TOO_OLD);

    let (_dir, mut machine) = self::machine();
    logged(&mut machine, &there_and_back).await;
    apply(&mut machine, vec![up.clone()]).await.unwrap();
    let newer = machine.state();
    apply(&mut machine, there_and_back[1..].to_vec())
        .await
        .unwrap();
    assert_eq!(machine.state().image.cluster_version(), Version::FIRST);

    // The same holds for a node that starts from a state in between.
    let (published, snapshots) = (machine.published, machine.snapshots);
    let log = machine.log;
    let start = |log| {
        let (published, snapshots) = (published.clone(), snapshots.clone());
        StateMachine::new(Version::FIRST, newer.clone(), published, snapshots, log)
    };
    let mut machine = start(log).unwrap();
    // The leader overwrites the downgrade with other entries.
    let replaced = vec![entry(2, &batch), entry(3, &batch)];
    let stopped = apply(&mut machine, replaced).await.unwrap_err();
    assert_eq!(stopped.to_string(), TOO_OLD);

    let (_dir, other) = self::machine();
    match start(other.log) {
        Err(StartError::Version(text)) => assert_eq!(text, TOO_OLD),
        Err(other) => panic!("{other}"),
        Ok(_) => panic!("the start must fail"),
    }
}

/// If a snapshot of the corrupt state were written during a repair, the next start would load it.
#[tokio::test]
async fn never_snapshots_a_state_that_was_replaced() {
    let (_dir, mut machine) = machine();
    let batch = |key| pb::Batch {
        proposals: vec![put(key)],
        ..pb::Batch::default()
    };
    let healthy = {
        let (_dir, mut other) = self::machine();
        apply(&mut other, vec![entry(1, &batch("sound"))])
            .await
            .unwrap();
        other.state()
    };
    apply(&mut machine, vec![entry(1, &batch("damaged"))])
        .await
        .unwrap();
    let mut builder = machine.get_snapshot_builder().await;
    machine.replace(healthy.clone()).unwrap();
    let built = builder.build_snapshot().await.unwrap();
    let SnapshotFile::Published(built) = built.snapshot else {
        panic!("a built snapshot is published");
    };
    assert_eq!(
        State::from_snapshot(&built, Values::Copied).unwrap().image,
        healthy.image
    );
}
