//! Tests of restoring an archive and of recovering from a surviving member.

use std::path::Path;

use store_disk::DataDir;
use store_mvcc::{Command, GrantOp, Proposal, PutOp};
use store_raft::{ProposeError, SurvivingState, restore};
use store_sim::until;

use crate::harness::{Mesh, Node, Options};

/// Waits until a single node is the leader.
async fn leads(node: &Node) {
    until("the only node leads", async || {
        (node.store.status().role == store_raft::Role::Leader).then_some(())
    })
    .await;
}

async fn single_node(dir: &Path, options: &Options) -> Node {
    let node = Node::start(dir, options).await;
    let members = vec![node.member()];
    node.store
        .initialize(members, crate::harness::MESH)
        .await
        .unwrap();
    leads(&node).await;
    node
}

/// Keys with history, a deletion, a lease.
async fn fill(node: &Node) {
    let grant = GrantOp {
        id: 7,
        ttl: 600,
        age_ms: 0,
    };
    let grant = Proposal::new(Command::Grant(grant));
    node.store.propose(&grant).await.unwrap();
    for at in 0..40 {
        node.put(&format!("key {}", at % 7), &at.to_string())
            .await
            .unwrap();
    }
    let leased = PutOp {
        lease: 7,
        ..PutOp::new("leased".to_owned(), "1".to_owned())
    };
    let leased = Proposal::new(Command::Put(leased));
    node.store.propose(&leased).await.unwrap();
}

#[test]
fn a_restored_cluster_has_all_data_and_accepts_writes() {
    store_sim::test(async {
        let temp = testkit::scratch_dir();
        let options = Options::with_backend();
        let node = single_node(&temp.path().join("old"), &options).await;
        fill(&node).await;
        let (id, image) = (node.store.id(), node.store.image());
        let file = temp.path().join("a.skein");
        let archive = node.store.archive().await;
        std::fs::write(&file, archive.write(Vec::new()).unwrap()).unwrap();
        drop(node);

        let dir = temp.path().join("new");
        let (made, info, _) = restore(&file, &dir, None, |_| Ok(())).unwrap();
        assert_eq!(
            (info.node_id, info.mesh_id),
            (id, Some(crate::harness::MESH))
        );
        assert_ne!(made.node_id, id);
        assert_ne!(made.mesh_id, crate::harness::MESH);
        // No node starts on an incomplete directory, and the restore can be repeated.
        let other = temp.path().join("other");
        let full = |_: &Path| Err(std::io::Error::other("full"));
        assert!(restore(&file, &other, None, full).is_err());
        assert!(DataDir::open(&other).is_err());
        restore(&file, &other, None, |_| Ok(())).unwrap();
        // A second restore into the same directory fails.
        assert!(restore(&file, &dir, None, |_| Ok(())).is_err());

        let node = Node::start(&dir, &options).await;
        leads(&node).await;
        let restored = node.store.image();
        let earlier = restored
            .key_values()
            .filter(|kv| kv.mod_revision < restored.revision());
        assert!(earlier.eq(image.key_values()));
        assert!(restored.revision() >= image.revision() + 1_000_000_000);
        assert_eq!(restored.lease_count(), 1);
        assert_eq!(node.store.mesh_id(), Some(made.mesh_id));
        node.put("after", "1").await.unwrap();
        assert_eq!(node.store.image().revision(), restored.revision() + 1);
        drop(node);
        // It restarts like any other node.
        let node = Node::start(&dir, &options).await;
        node.has("after", "1").await;
    });
}

#[test]
fn a_revision_bump_keeps_the_keys_and_drops_the_history() {
    store_sim::test(async {
        let temp = testkit::scratch_dir();
        let options = Options::with_backend();
        let node = single_node(&temp.path().join("old"), &options).await;
        fill(&node).await;
        let image = node.store.image();
        let file = temp.path().join("a.skein");
        let archive = node.store.archive().await;
        std::fs::write(&file, archive.write(Vec::new()).unwrap()).unwrap();
        drop(node);

        let dir = temp.path().join("new");
        restore(&file, &dir, Some(1_000), |_| Ok(())).unwrap();
        let node = Node::start(&dir, &options).await;
        leads(&node).await;
        let restored = node.store.image();
        let revision = image.revision() + 1_000;
        assert_eq!(restored.revision(), revision);
        assert_eq!(restored.compact_revision(), revision);
        assert!(restored.changes_since(image.revision()).is_err());
        // All keys, plus the restore marker.
        assert_eq!(restored.len(), image.len() + 1);
        assert!(restored.get(b"/skein/restored").is_some());
        assert_eq!(restored.get(b"key 3"), image.get(b"key 3"));
        assert_eq!(restored.lease_count(), 1);
        node.put("after", "1").await.unwrap();
        assert_eq!(node.store.image().revision(), revision + 1);
        drop(node);
        let node = Node::start(&dir, &options).await;
        node.has("after", "1").await;
    });
}

#[test]
fn a_corrupt_archive_is_rejected_before_the_directory_is_touched() {
    store_sim::test(async {
        let temp = testkit::scratch_dir();
        let node = single_node(&temp.path().join("old"), &Options::with_backend()).await;
        fill(&node).await;
        let mut bytes = node.store.archive().await.write(Vec::new()).unwrap();
        let middle = bytes.len() / 2;
        bytes[middle] ^= 1;
        let file = temp.path().join("a.skein");
        std::fs::write(&file, bytes).unwrap();
        let dir = temp.path().join("new");
        assert!(restore(&file, &dir, None, |_| Ok(())).is_err());
        assert!(!dir.exists());
    });
}

#[test]
fn recovery_keeps_everything_in_the_log() {
    store_sim::test(async {
        let temp = testkit::scratch_dir();
        let (options, dir) = (Options::with_backend(), temp.path().join("old"));
        let node = single_node(&dir, &options).await;
        fill(&node).await;
        let (id, image) = (node.store.id(), node.store.image());
        let running = SurvivingState::open(&dir).unwrap_err().to_string();
        assert!(running.contains("in use"), "{running}");
        drop(node);

        let state = until("the directory is free", async || {
            SurvivingState::open(&dir).ok()
        })
        .await;
        assert_eq!((state.node_id, state.mesh_id), (id, crate::harness::MESH));
        assert_eq!(state.voters.len(), 1);
        assert!(state.image().key_values().eq(image.key_values()));
        let created = state.force_new_cluster("kept").unwrap();
        assert_ne!(created.node_id, id);

        let node = Node::start(&dir, &options).await;
        leads(&node).await;
        assert_eq!(node.store.id(), created.node_id);
        assert_eq!(node.store.mesh_id(), Some(created.mesh_id));
        assert!(node.store.image().key_values().eq(image.key_values()));
        node.put("after", "1").await.unwrap();
        drop(node);
        // The old contents are preserved.
        let kept = DataDir::open(dir.join("kept")).unwrap();
        assert_eq!(kept.identity().node_id, id);
    });
}

#[test]
fn a_directory_without_a_member_has_nothing_to_recover() {
    store_sim::test(async {
        let temp = tempfile::tempdir().unwrap();
        let nothing = SurvivingState::open(temp.path()).unwrap_err();
        assert!(nothing.to_string().contains("nothing to recover"));
        assert_eq!(std::fs::read_dir(temp.path()).unwrap().count(), 0);
        drop(DataDir::open(temp.path()).unwrap());
        let unformed = SurvivingState::open(temp.path()).unwrap_err();
        assert!(unformed.to_string().contains("nothing to recover"));
    });
}

#[test]
fn an_uncommitted_entry_is_reported_and_applied() {
    store_sim::test(async {
        let options = Options {
            request: Some(std::time::Duration::from_secs(1)),
            ..Options::with_backend()
        };
        let mut mesh = Mesh::form(3, options).await;
        mesh.put("a", "1").await;
        mesh.settle().await;
        let leader = mesh.leader().await;
        for other in (0..3).filter(|index| *index != leader) {
            mesh.kill(other);
        }
        // The entry is in this log, but was never acknowledged.
        let unknown = mesh.node(leader).put("b", "2").await.unwrap_err();
        assert!(
            matches!(unknown, ProposeError::OutcomeUnknown(_)),
            "{unknown:?}"
        );
        assert_eq!(mesh.node(leader).value("b"), None);
        mesh.kill(leader);

        let dir = mesh.dir(leader).to_owned();
        let state = until("the directory is free", async || {
            SurvivingState::open(&dir).ok()
        })
        .await;
        assert_eq!(state.voters.len(), 3);
        let writes: usize = state.uncommitted.iter().map(|entry| entry.writes).sum();
        assert!(writes >= 1, "{:?}", state.uncommitted);
        let last = state.uncommitted.last().expect("one");
        assert_eq!((last.index, last.term), state.last);
        state.force_new_cluster("kept").unwrap();
        let node = Node::start(&dir, &Options::with_backend()).await;
        leads(&node).await;
        assert_eq!(node.value("a").as_deref(), Some("1"));
        assert_eq!(node.value("b").as_deref(), Some("2"));
        assert_eq!(node.store.status().voters.len(), 1);
    });
}
