//! Tests of the disk model, and that tracing captures everything that a process does.

use std::fs::File;
use std::io::Write as _;
use std::os::unix::fs::FileExt;
use std::process::{Command, Stdio};

use super::*;

/// The contents of every file below a directory.
fn files(dir: &Path) -> BTreeMap<PathBuf, Vec<u8>> {
    let mut found = BTreeMap::new();
    let mut dirs = vec![dir.to_owned()];
    while let Some(next) = dirs.pop() {
        for entry in fs::read_dir(next).unwrap() {
            let path = entry.unwrap().path();
            if path.is_dir() {
                dirs.push(path);
            } else {
                let name = path.strip_prefix(dir).unwrap().to_owned();
                found.insert(name, fs::read(path).unwrap());
            }
        }
    }
    found
}

/// The files that remain after a power loss.
fn surviving_files(disk: &Disk, loss: Loss) -> BTreeMap<PathBuf, Vec<u8>> {
    let temp = tempfile::tempdir().unwrap();
    let mut disk = disk.clone();
    disk.lose_power(loss);
    disk.materialize(&temp.path().join("disk")).unwrap();
    files(&temp.path().join("disk"))
}

/// Writes, syncs and renames as the store does. Returns before `b` and the last bytes of `a` are
/// synced.
fn write_files(root: &Path) {
    let dir = root.join("dir");
    fs::create_dir(&dir).unwrap();
    File::open(root).unwrap().sync_all().unwrap();
    let temp = dir.join("a.tmp");
    let mut file = File::create(&temp).unwrap();
    // This call is not traced, because it bypasses libc.
    let none = rustix::fs::FallocateFlags::empty();
    rustix::fs::fallocate(&file, none, 0, 5_000).unwrap();
    file.write_all(&[1; 1_000]).unwrap();
    file.sync_data().unwrap();
    fs::rename(&temp, dir.join("a")).unwrap();
    File::open(&dir).unwrap().sync_all().unwrap();
    file.write_all_at(&[2; 3_000], 1_000).unwrap();
    fs::write(dir.join("b"), "b").unwrap();
    fs::write(dir.join("c"), "c").unwrap();
    fs::remove_file(dir.join("c")).unwrap();
    fs::create_dir(dir.join("d")).unwrap();
    fs::write(dir.join("d/e"), "e").unwrap();
    fs::remove_dir_all(dir.join("d")).unwrap();
}

/// The test binary runs itself as the traced process.
#[test]
fn a_power_loss_keeps_synced_data_and_any_part_of_the_rest() {
    if let Some(root) = std::env::var_os("DISK_ROOT") {
        return write_files(Path::new(&root));
    }
    let temp = tempfile::tempdir().unwrap();
    let root = temp.path().join("disk");
    let library = Library::build(temp.path()).unwrap();
    let mut traced = TracedDisk::new(&library, temp.path().join("page")).unwrap();
    let (environment, pipe) = traced.start(&root).unwrap();
    let name = "disk::tests::a_power_loss_keeps_synced_data_and_any_part_of_the_rest";
    let mut command = Command::new("env");
    command.args(environment);
    command.arg(format!("LD_PRELOAD={}", traced.library()));
    command.arg(std::env::current_exe().unwrap());
    command.args([name, "--exact"]).stdin(pipe);
    let ended = command.stdout(Stdio::null()).status();
    drop(command);
    assert!(ended.unwrap().success());
    let disk = traced.model();

    let (a, b) = (PathBuf::from("dir/a"), PathBuf::from("dir/b"));
    let all = files(&root);
    assert_eq!(all.keys().collect::<Vec<_>>(), [&a, &b]);
    assert_eq!(
        surviving_files(disk, Loss::None),
        all,
        "a change was not traced"
    );
    let mut synced = vec![1; 1_000];
    synced.resize(5_000, 0);
    assert_eq!(
        surviving_files(disk, Loss::All),
        BTreeMap::from([(a.clone(), synced)])
    );
    let mut seen = BTreeSet::new();
    for seed in 0..50 {
        let some = surviving_files(disk, Loss::Some(seed));
        assert!(some[&a].starts_with(&[1; 1_000]) && some[&a].len() == 5_000);
        for sector in some[&a][1_024..3_584].chunks(512) {
            assert!(sector == [0; 512] || sector == [2; 512]);
        }
        seen.insert(some);
    }
    assert!(seen.len() > 25, "{}", seen.len());
}

#[test]
fn writes_covered_by_a_failed_sync_are_lost_despite_a_later_sync() {
    let mut disk = Disk::default();
    let inode = 7;
    let write = |offset: u64, byte| Event::Written {
        inode,
        offset,
        size: offset + 1,
        bytes: Bytes::from(vec![byte]),
    };
    disk.apply(Event::Opened {
        path: "a".into(),
        inode,
        size: 0,
    });
    let path = ".".into();
    disk.apply(Event::SyncedDir { path, upto: 1 });
    disk.apply(write(0, 1));
    disk.apply(Event::Lost { inode, upto: 3 });
    disk.apply(write(1, 2));
    disk.apply(Event::Synced {
        inode,
        upto: 5,
        size: 2,
    });
    let kept = BTreeMap::from([("a".into(), vec![0, 2])]);
    assert_eq!(surviving_files(&disk, Loss::All), kept);
}
