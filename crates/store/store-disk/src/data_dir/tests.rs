//! Tests of opening a data directory and saving its metadata.

use super::*;

fn commitment(members: &[(u64, &str)]) -> BootstrapCommitment {
    BootstrapCommitment {
        members: members
            .iter()
            .map(|(id, addr)| (NodeId(*id), (*addr).into()))
            .collect(),
    }
}

#[test]
fn metadata_survives_reopening() {
    let temp = tempfile::tempdir().unwrap();
    let path = temp.path().join("a/b");
    let dir = DataDir::open(&path).unwrap();
    let identity = dir.identity();
    assert_ne!(identity.node_id, NodeId(0));
    assert_eq!((dir.mesh(), dir.commitment()), (None, None));
    dir.save_mesh(MeshId(7)).unwrap();
    dir.save_commitment(commitment(&[(2, "b:1"), (1, "a:1")]))
        .unwrap();
    drop(dir);

    let dir = DataDir::open(&path).unwrap();
    assert_eq!(dir.identity(), identity);
    assert_eq!(dir.mesh(), Some(MeshId(7)));
    assert_eq!(
        dir.commitment(),
        Some(commitment(&[(1, "a:1"), (2, "b:1")]))
    );
}

#[test]
fn a_new_directory_is_private() {
    use std::os::unix::fs::PermissionsExt;
    let temp = tempfile::tempdir().unwrap();
    let path = temp.path().join("data");
    let _dir = DataDir::open(&path).unwrap();
    assert_eq!(
        fs::metadata(&path).unwrap().permissions().mode() & 0o777,
        0o700
    );
}

#[test]
fn two_directories_are_two_nodes() {
    let (a, b) = (tempfile::tempdir().unwrap(), tempfile::tempdir().unwrap());
    let (a, b) = (
        DataDir::open(a.path()).unwrap(),
        DataDir::open(b.path()).unwrap(),
    );
    assert_ne!(a.identity(), b.identity());
}

#[test]
fn the_mesh_id_is_permanent_and_a_commitment_only_grows() {
    let temp = tempfile::tempdir().unwrap();
    let dir = DataDir::open(temp.path()).unwrap();
    dir.save_mesh(MeshId(7)).unwrap();
    dir.save_mesh(MeshId(7)).unwrap();
    let error = dir.save_mesh(MeshId(8)).unwrap_err();
    assert!(matches!(error, SaveError::Conflict { .. }), "{error}");
    assert!(
        error.to_string().contains("empty data directory"),
        "{error}"
    );

    dir.save_commitment(commitment(&[(1, "a:1"), (2, "b:1")]))
        .unwrap();
    dir.save_commitment(commitment(&[(2, "b:1"), (1, "a:1")]))
        .unwrap();
    let error = dir
        .save_commitment(commitment(&[(1, "a:1"), (3, "c:1")]))
        .unwrap_err();
    assert!(matches!(error, SaveError::Conflict { .. }), "{error}");
    let larger = commitment(&[(1, "a:1"), (3, "c:1"), (4, "d:1")]);
    dir.save_commitment(larger.clone()).unwrap();
    let smaller = dir.save_commitment(commitment(&[(1, "a:1"), (2, "b:1")]));
    assert!(matches!(smaller, Err(SaveError::Conflict { .. })));
    assert_eq!(dir.commitment(), Some(larger));
    assert_eq!(dir.mesh(), Some(MeshId(7)));
}

#[test]
fn reports_the_lock_holder_until_it_releases_the_lock() {
    let temp = tempfile::tempdir().unwrap();
    let dir = DataDir::open(temp.path()).unwrap();
    let clone = dir.clone();
    drop(dir);
    let error = DataDir::open(temp.path()).unwrap_err();
    assert!(matches!(error, OpenError::InUse { .. }), "{error}");
    assert!(
        error
            .to_string()
            .contains(&format!("process {}", std::process::id())),
        "{error}"
    );
    drop(clone);
    DataDir::open(temp.path()).unwrap();
}

#[test]
fn rejects_a_path_that_is_a_file() {
    let temp = tempfile::tempdir().unwrap();
    let file = temp.path().join("file");
    fs::write(&file, b"x").unwrap();
    for path in [file.clone(), file.join("below")] {
        let error = DataDir::open(&path).unwrap_err();
        assert!(matches!(error, OpenError::NotADirectory { .. }), "{error}");
    }
}

#[test]
fn rejects_a_read_only_directory() {
    use std::os::unix::fs::PermissionsExt;
    let temp = tempfile::tempdir().unwrap();
    let path = temp.path().join("data");
    fs::create_dir(&path).unwrap();
    fs::set_permissions(temp.path(), fs::Permissions::from_mode(0o755)).unwrap();
    fs::set_permissions(&path, fs::Permissions::from_mode(0o555)).unwrap();
    let check = std::thread::spawn(move || {
        // Root ignores the mode, so this thread becomes an unprivileged user.
        if rustix::process::geteuid().is_root() {
            rustix::thread::set_thread_uid(rustix::thread::Uid::from_raw(65_534)).unwrap();
        }
        for path in [path.clone(), path.join("below")] {
            let error = DataDir::open(&path).unwrap_err();
            assert!(matches!(error, OpenError::NotWritable { .. }), "{error:?}");
            assert!(error.to_string().contains("write permission"), "{error}");
        }
    });
    check.join().unwrap();
}

#[test]
fn distinguishes_a_newer_format_from_corruption() {
    let temp = tempfile::tempdir().unwrap();
    drop(DataDir::open(temp.path()).unwrap());
    let path = temp.path().join(IDENTITY_FILE);
    let newer = Format {
        version: IDENTITY_FORMAT.version + 1,
        ..IDENTITY_FORMAT
    };
    fs::write(&path, codec::encode(newer, &IdentityRecord { node_id: 1 })).unwrap();
    let error = DataDir::open(temp.path()).unwrap_err();
    assert!(matches!(error, OpenError::Newer { .. }), "{error}");
    assert!(error.to_string().contains("newer skein"), "{error}");

    fs::write(&path, b"garbage").unwrap();
    let error = DataDir::open(temp.path()).unwrap_err();
    assert!(matches!(error, OpenError::Corrupt { .. }), "{error}");
    assert!(error.to_string().contains("identity"), "{error}");
}

#[test]
fn a_lost_identity_is_never_replaced() {
    let temp = tempfile::tempdir().unwrap();
    let dir = DataDir::open(temp.path()).unwrap();
    dir.save_mesh(MeshId(1)).unwrap();
    drop(dir);
    fs::remove_file(temp.path().join(IDENTITY_FILE)).unwrap();
    let error = DataDir::open(temp.path()).unwrap_err();
    assert!(matches!(error, OpenError::Corrupt { .. }), "{error}");
}
