//! Truncates and flips bits in a node's files. The store must open with every acknowledged write,
//! or not at all.
//!
//! The tests open everything that a node does short of Raft itself: the log, snapshots and backend,
//! with the log replayed. `SKEIN_CORRUPTIONS=5000` tries that many flips and every truncation
//! point, instead of a sample.

use std::fs::{self, File};
use std::os::unix::fs::FileExt;
use std::path::{Path, PathBuf};

use rand::rngs::StdRng;
use rand::{RngExt, SeedableRng};
use store_disk::DataDir;
use store_mvcc::Image;
use store_raft::{Store, StoreConfig, SurvivingState};
use store_sim::until;
use tempfile::TempDir;

use crate::harness::{Mesh, Node, Options};

/// How many truncation points one thread tries. Opening a store is mostly waiting.
const CUTS_IN_A_ROW: usize = 256;

/// The number of flips to try, and the distance between truncation points in bytes.
fn extent() -> (u64, usize) {
    let wanted = std::env::var("SKEIN_CORRUPTIONS").ok();
    wanted.map_or((150, 37), |wanted| (wanted.parse().expect("a number"), 1))
}

/// A node's data directory, and the image that it had acknowledged at each index.
struct History {
    dir: TempDir,
    steps: Vec<(u64, Image)>,
    /// The last index in the backend or a snapshot.
    persisted: u64,
}

impl History {
    /// Records a node that is shut down gracefully. `late` is the number of writes that its backend
    /// lacks.
    async fn new(late: usize) -> Self {
        let options = Options::with_frequent_snapshots();
        let mut mesh = Mesh::form(1, options).await;
        let mut steps = Vec::new();
        write(&mesh, 100, &mut steps).await;
        until("two snapshots", async || {
            (mesh.node(0).store.status().snapshot >= 60).then_some(())
        })
        .await;
        stop(&mut mesh).await;
        let mut persisted = steps.last().expect("a step").0;
        if late > 0 {
            let (backend, aside) = (mesh.dir(0).join("rows"), mesh.dir(0).join("aside"));
            copy(&backend, &aside);
            mesh.restart(0).await;
            write(&mesh, late, &mut steps).await;
            persisted = persisted.max(mesh.node(0).store.status().snapshot);
            stop(&mut mesh).await;
            fs::remove_dir_all(&backend).unwrap();
            fs::rename(&aside, &backend).unwrap();
        }
        let dir = testkit::scratch_dir();
        copy(mesh.dir(0), dir.path());
        Self {
            dir,
            steps,
            persisted,
        }
    }

    fn last(&self) -> &Image {
        &self.steps.last().expect("a step").1
    }
}

async fn write(mesh: &Mesh, count: usize, steps: &mut Vec<(u64, Image)>) {
    for _ in 0..count {
        let n = steps.len();
        mesh.put(
            &format!("k{}", n % 23),
            &format!("{n}-").repeat(n % 150 + 1),
        )
        .await;
        let store = &mesh.node(0).store;
        // The status may lag behind this entry.
        let index = store.read_index().await.unwrap();
        steps.push((index, store.image()));
    }
}

async fn stop(mesh: &mut Mesh) {
    mesh.node(0).store.shutdown().await;
    mesh.kill(0);
    until("the directory to be free", async || {
        DataDir::open(mesh.dir(0)).ok()
    })
    .await;
}

fn copy(from: &Path, to: &Path) {
    fs::create_dir_all(to).unwrap();
    for entry in fs::read_dir(from).unwrap() {
        let entry = entry.unwrap();
        let to = to.join(entry.file_name());
        if entry.file_type().unwrap().is_dir() {
            copy(&entry.path(), &to);
        } else {
            fs::copy(entry.path(), to).unwrap();
        }
    }
}

/// The files in a directory, recursively.
fn files(dir: &Path) -> Vec<PathBuf> {
    let mut found = Vec::new();
    for entry in fs::read_dir(dir).unwrap() {
        let path = entry.unwrap().path();
        match path.is_dir() {
            true => found.extend(files(&path)),
            false => found.push(path),
        }
    }
    found.sort();
    found
}

/// The state that a node would start from, or the reason it would not start.
fn open(dir: &Path) -> Result<Image, String> {
    let left = SurvivingState::open(dir).map_err(|error| error.to_string())?;
    match &left.log_error {
        Some(reason) => Err(reason.clone()),
        None => Ok(left.image().clone()),
    }
}

/// The error from starting a node that must not start.
async fn start_error(dir: &Path) -> String {
    let data = until("the directory to be free", async || DataDir::open(dir).ok()).await;
    let started = Store::start(StoreConfig::new(data)).await;
    started.err().expect("the start fails").to_string()
}

/// Whether the error names a command that fixes it.
fn names_remedy(error: &str) -> bool {
    ["--join", "skein recover", "skein snapshot restore"]
        .iter()
        .any(|it| error.contains(it))
}

fn same(left: &Image, right: &Image) -> bool {
    left.revision() == right.revision() && left.key_values().eq(right.key_values())
}

/// A copy of a node's data directory whose log can be truncated.
struct TruncatedLog {
    dir: TempDir,
    last: PathBuf,
    whole: Vec<u8>,
}

impl TruncatedLog {
    fn new(past: &History) -> Self {
        let dir = testkit::scratch_dir();
        copy(past.dir.path(), dir.path());
        let last = files(&dir.path().join("wal")).pop().expect("a log");
        let whole = fs::read(&last).unwrap();
        Self { dir, last, whole }
    }

    /// Zeroes the log from byte `cut` on, as if the rest had been lost, and returns the directory.
    fn at(&self, cut: usize) -> &Path {
        let mut bytes = self.whole.clone();
        bytes[cut.min(self.whole.len())..].fill(0);
        fs::write(&self.last, bytes).unwrap();
        self.dir.path()
    }
}

/// The index that the store recovers to after each truncation, or `None` if it does not open.
fn reached(past: &History, cuts: &[usize]) -> Vec<Option<u64>> {
    let log = TruncatedLog::new(past);
    let reached = |&cut: &usize| {
        let image = open(log.at(cut)).ok()?;
        let found = past.steps.iter().rev().find(|(_, step)| same(step, &image));
        Some(
            found
                .unwrap_or_else(|| panic!("cut at {cut}: no such state"))
                .0,
        )
    };
    let reached = cuts.iter().map(reached).collect();
    assert!(same(&open(log.at(usize::MAX)).unwrap(), past.last()));
    reached
}

/// Checks that no truncation silently loses an entry that the backend or a snapshot covers, and
/// that what remains is a prefix of the history.
///
/// Returns how many truncations lost a tail, and how many were rejected.
async fn cut_everywhere(past: &History) -> (usize, usize) {
    let log = TruncatedLog::new(past);
    let used = log.whole.iter().rposition(|byte| *byte != 0).unwrap() + 1;
    // A torn write ends at a sector boundary.
    let cuts = (64..=used + 8).filter(|cut| cut % extent().1 == 0 || cut % 512 == 0);
    let cuts: Vec<usize> = cuts.collect();
    let runtime = tokio::runtime::Handle::current();
    let outcomes: Vec<_> = std::thread::scope(|scope| {
        let share = |cuts| {
            let runtime = &runtime;
            scope.spawn(move || {
                let _inside = runtime.enter();
                reached(past, cuts)
            })
        };
        let shares: Vec<_> = cuts.chunks(CUTS_IN_A_ROW).map(share).collect();
        shares
            .into_iter()
            .flat_map(|one| one.join().unwrap())
            .collect()
    });
    let end = past.steps.last().expect("a step").0;
    let (mut shorter, mut refused, mut before) = (0, 0, past.persisted);
    for (cut, outcome) in cuts.into_iter().zip(outcomes) {
        let Some(index) = outcome else {
            if cut % 512 == 0 {
                let message = start_error(log.at(cut)).await;
                assert!(names_remedy(&message), "cut at {cut}: {message}");
            }
            refused += 1;
            continue;
        };
        assert!(index >= before, "cut at {cut}: {index}, and not {before}");
        shorter += usize::from(index < end);
        before = index;
    }
    println!("{used} bytes: {shorter} truncations lost a tail, {refused} were rejected");
    (shorter, refused)
}

#[test]
fn rejects_a_log_truncated_below_the_persisted_state() {
    store_sim::test(async {
        let past = History::new(0).await;
        let (shorter, refused) = cut_everywhere(&past).await;
        assert!(shorter == 0 && refused > 100, "{shorter} {refused}");
    });
}

#[test]
fn a_log_truncated_above_the_persisted_state_keeps_a_prefix() {
    store_sim::test(async {
        let past = History::new(20).await;
        let (shorter, refused) = cut_everywhere(&past).await;
        assert!(shorter > 3 && refused > 10, "{shorter} {refused}");
    });
}

/// openraft alone would continue past the gap, and forget entries that this member acknowledged.
#[test]
fn a_node_whose_log_lacks_applied_entries_does_not_start_but_can_be_recovered() {
    store_sim::test(async {
        let past = History::new(0).await;
        let dir = past.dir.path();
        let last = files(&dir.join("wal")).pop().unwrap();
        let mut bytes = fs::read(&last).unwrap();
        let used = bytes.iter().rposition(|byte| *byte != 0).unwrap();
        bytes[used / 2 / 512 * 512..].fill(0);
        fs::write(&last, bytes).unwrap();
        let refused = start_error(dir).await;
        assert!(
            refused.contains("the log is corrupt: it ends at entry"),
            "{refused}"
        );
        assert!(names_remedy(&refused), "{refused}");

        let left = until("the directory to be free", async || {
            SurvivingState::open(dir).ok()
        })
        .await;
        assert!(left.log_error.is_some());
        left.force_new_cluster("kept").unwrap();
        // The backend covers everything that the log lost.
        assert!(same(&open(dir).unwrap(), past.last()));
        let node = Node::start(dir, &Options::with_backend()).await;
        let store = &node.store;
        assert!(same(&store.image(), past.last()));
        store.shutdown().await;
    });
}

/// Flips a bit in the value of write number `step`.
fn damage_write(dir: &Path, step: usize) {
    let value = format!("{step}-").repeat(step % 150 + 1);
    for path in files(&dir.join("wal")) {
        let mut bytes = fs::read(&path).unwrap();
        if let Some(at) = bytes
            .windows(value.len())
            .position(|it| it == value.as_bytes())
        {
            bytes[at] ^= 1;
            return fs::write(path, bytes).unwrap();
        }
    }
    panic!("write {step} is not in the log");
}

#[test]
fn recovery_replays_the_intact_entries_of_a_corrupt_log_and_counts_the_others() {
    store_sim::test(async {
        let past = History::new(10).await;
        let dir = past.dir.path();
        let (index, image) = &past.steps[106];
        assert!(past.persisted < *index, "only the log has the last writes");
        damage_write(dir, 99);
        let left = SurvivingState::open(dir).unwrap();
        assert!(left.log_error.is_some());
        assert!(same(left.image(), past.last()));
        assert_eq!((left.dropped_entries, left.dropped_writes), (0, 0));
        drop(left);

        damage_write(dir, 107);
        let left = until("the directory to be free", async || {
            SurvivingState::open(dir).ok()
        })
        .await;
        assert!(same(left.image(), image));
        assert_eq!((left.last.0, left.committed), (*index, *index));
        assert_eq!((left.dropped_entries, left.dropped_writes), (3, 2));
        left.force_new_cluster("kept").unwrap();
        assert!(same(&open(dir).unwrap(), image));
    });
}

/// Zeroes as few sectors at the end of the log as it takes to lose revision `newest` undetected.
fn forget_end(dir: &Path, newest: i64) {
    let last = files(&dir.join("wal")).pop().unwrap();
    let mut bytes = fs::read(&last).unwrap();
    let used = bytes.iter().rposition(|byte| *byte != 0).unwrap();
    for sector in (0..=used / 512).rev() {
        bytes[sector * 512..].fill(0);
        fs::write(&last, &bytes).unwrap();
        let left = SurvivingState::open(dir).unwrap();
        if left.log_error.is_none() && left.image().revision() < newest {
            return;
        }
    }
    panic!("every loss was detected");
}

/// The disk loses synced entries that are newer than the backend and the snapshots, which no local
/// check can detect. The leader remembers that this member had them.
#[test]
fn a_follower_whose_disk_lost_the_end_of_its_log_receives_it_again() {
    store_sim::test(async {
        let mut mesh = Mesh::form(3, Options::with_backend()).await;
        let follower = (mesh.leader().await + 1) % 3;
        mesh.put("a", "1").await;
        mesh.settle().await;
        mesh.node(follower).store.shutdown().await;
        mesh.kill(follower);
        let (backend, aside) = (
            mesh.dir(follower).join("rows"),
            mesh.dir(follower).join("aside"),
        );
        until("the directory to be free", async || {
            DataDir::open(mesh.dir(follower)).ok()
        })
        .await;
        copy(&backend, &aside);
        mesh.restart(follower).await;
        for n in 0..20 {
            mesh.put("b", &n.to_string()).await;
        }
        mesh.settle().await;
        let (term, had) = {
            let status = mesh.leader_node().await.store.status();
            (status.term, status.last_log)
        };
        mesh.kill(follower);
        until("the directory to be free", async || {
            DataDir::open(mesh.dir(follower)).ok()
        })
        .await;
        fs::remove_dir_all(&backend).unwrap();
        fs::rename(&aside, &backend).unwrap();
        let newest = mesh.leader_node().await.store.image().revision();
        forget_end(mesh.dir(follower), newest);

        mesh.restart(follower).await;
        until("it to catch up", async || {
            (mesh.node(follower).store.status().applied >= had).then_some(())
        })
        .await;
        mesh.put("c", "1").await;
        mesh.settle().await;
        assert_eq!(mesh.node(follower).value("b").as_deref(), Some("19"));
        assert_eq!(
            mesh.leader_node().await.store.status().term,
            term,
            "the same leader"
        );
    });
}

/// Waits until no snapshot is in progress or due, given [`Options::with_frequent_snapshots`].
async fn no_snapshot_due(mesh: &Mesh, index: usize) {
    until("its newest snapshot", async || {
        let status = mesh.node(index).store.status();
        (status.applied < status.snapshot + 30).then_some(())
    })
    .await;
}

/// A snapshot goes bad after it was verified, and another member needs it.
#[test]
fn an_unreadable_snapshot_is_replaced_when_a_member_needs_it() {
    store_sim::test(async {
        let options = Options::with_frequent_snapshots();
        let mut mesh = Mesh::form(3, options).await;
        let leader = mesh.leader().await;
        let index = (leader + 1) % 3;
        mesh.kill(index);
        for n in 0..150 {
            mesh.put("k", &n.to_string()).await;
        }
        until("the log to be purged", async || {
            (mesh.node(leader).store.status().purged > 50).then_some(())
        })
        .await;
        no_snapshot_due(&mesh, leader).await;
        for path in files(&mesh.dir(leader).join("snapshots")) {
            let file = File::options().write(true).open(&path).unwrap();
            file.write_all_at(&[0xff; 8], path.metadata().unwrap().len() / 2)
                .unwrap();
        }
        mesh.restart(index).await;
        until("it to catch up", async || {
            (mesh.node(index).value("k").as_deref() == Some("149")).then_some(())
        })
        .await;
    });
}

/// The log starts after the snapshot from the leader, so the member's own older snapshot is
/// useless.
#[test]
fn a_corrupt_snapshot_from_the_leader_is_replaced_at_the_next_start() {
    store_sim::test(async {
        let options = Options::with_frequent_snapshots();
        let mut mesh = Mesh::form(3, options).await;
        let leader = mesh.leader().await;
        let index = (leader + 1) % 3;
        let own = until("a snapshot of its own", async || {
            mesh.put("k", "own").await;
            let snapshot = mesh.node(index).store.status().snapshot;
            (snapshot > 0).then_some(snapshot)
        })
        .await;
        mesh.kill(index);
        for n in 0..150 {
            mesh.put("k", &n.to_string()).await;
        }
        until("the log to be purged", async || {
            (mesh.node(leader).store.status().purged > own + 50).then_some(())
        })
        .await;
        no_snapshot_due(&mesh, leader).await;
        mesh.restart(index).await;
        mesh.settle().await;
        let sent = mesh.node(index).store.status().snapshot;
        mesh.node(index).store.shutdown().await;
        mesh.kill(index);
        until("the directory to be free", async || {
            DataDir::open(mesh.dir(index)).ok()
        })
        .await;
        let snapshots = files(&mesh.dir(index).join("snapshots"));
        assert_eq!(snapshots.len(), 2);
        let newest = File::options().write(true).open(&snapshots[1]).unwrap();
        newest.write_all_at(&[0xff; 8], 100).unwrap();

        // With the defaults, no snapshot is due for a long time.
        mesh.options = Options::with_backend();
        mesh.restart(index).await;
        mesh.settle().await;
        let status = mesh.node(index).store.status();
        assert_eq!(status.recovery.corruption.len(), 1, "{status:?}");
        assert!(status.snapshot >= sent, "{status:?}");
    });
}

/// Where bits are flipped.
const AREAS: [&str; 3] = ["wal", "rows", "snapshots"];

/// Flips up to four bits in the files of one area, and returns their locations.
fn flip(dir: &Path, area: &str, random: &mut StdRng) -> String {
    let mut flips = String::new();
    for _ in 0..random.random_range(1..=4) {
        let files = files(&dir.join(area));
        let path = &files[random.random_range(0..files.len())];
        let bytes = fs::read(path).unwrap();
        // Skip the unused space after the last written byte.
        let used = bytes
            .iter()
            .rposition(|byte| *byte != 0)
            .map_or(0, |at| at + 64);
        let used = used.min(bytes.len());
        if used == 0 {
            continue;
        }
        let (at, bit) = (random.random_range(0..used), random.random_range(0..8));
        let file = File::options().write(true).open(path).unwrap();
        file.write_all_at(&[bytes[at] ^ 1 << bit], at as u64)
            .unwrap();
        flips += &format!(" {}:{at}.{bit}", path.strip_prefix(dir).unwrap().display());
    }
    flips
}

#[test]
fn flipped_bits_are_repaired_or_rejected_and_never_served() {
    store_sim::test(async {
        let past = History::new(20).await;
        let first: u64 =
            std::env::var("SKEIN_SEED").map_or(1, |seed| seed.parse().expect("a number"));
        let mut refused = 0;
        for seed in first..first + extent().0 {
            let mut random = StdRng::seed_from_u64(seed);
            let dir = testkit::scratch_dir();
            copy(past.dir.path(), dir.path());
            let areas = match random.random_range(0..=AREAS.len()) {
                all if all == AREAS.len() => &AREAS[..],
                one => &AREAS[one..=one],
            };
            let flips: String = areas
                .iter()
                .map(|area| flip(dir.path(), area, &mut random))
                .collect();
            let case = format!("SKEIN_SEED={seed}:{flips}");
            match open(dir.path()) {
                Ok(image) => assert!(same(&image, past.last()), "{case}: at {}", image.revision()),
                Err(error) => {
                    assert!(areas.contains(&"wal"), "{case}: {error}");
                    let message = start_error(dir.path()).await;
                    assert!(names_remedy(&message), "{case}: {message}");
                    refused += 1;
                }
            }
        }
        assert!(refused > 0);
    });
}
