//! An import through restarts, a change of leader and a snapshot transfer.

use store_mvcc::{
    Command, Image, ImportOp, ImportStep, ImportedChanges, ImportedLease, ImportedUser, KeyValue,
    Proposal, SetVersionOp,
};
use store_raft::RecoverySource;
use store_sim::until;

use crate::harness::{Mesh, Options};

const BASE: i64 = 500;

async fn propose(mesh: &Mesh, command: Command) {
    let proposal = Proposal::internal(command);
    let outcome = until("a command to commit", async || {
        mesh.leader_node().await.store.propose(&proposal).await.ok()
    });
    outcome.await.result.unwrap();
}

async fn step(mesh: &Mesh, step: ImportStep) {
    propose(mesh, Command::Import(ImportOp { session: 1, step })).await;
}

async fn begin(mesh: &Mesh) {
    let (version, downgrade) = (model::Version::CURRENT, false);
    let op = SetVersionOp { version, downgrade };
    propose(mesh, Command::SetClusterVersion(op)).await;
    let begin = ImportStep::Begin {
        source_id: 1,
        base_revision: BASE,
    };
    step(mesh, begin).await;
}

/// A key whose lease has not been imported yet.
fn created(number: i64, revision: i64) -> KeyValue {
    KeyValue {
        key: format!("k{number:04}").into(),
        value: "v".into(),
        create_revision: revision,
        mod_revision: revision,
        version: 1,
        lease: 9,
        sub: 0,
    }
}

async fn finish(mesh: &Mesh, revision: i64) {
    let lease = ImportedLease {
        id: 9,
        ttl: 600,
        remaining: 100,
    };
    let (leases, removed) = (vec![lease], Vec::new());
    step(mesh, ImportStep::Leases { leases, removed }).await;
    step(mesh, ImportStep::Finish { revision }).await;
}

async fn until_all_have(mesh: &Mesh, image: &Image) {
    until("equal images", async || {
        let mut images = mesh.running().map(|node| node.store.image());
        images.all(|other| other == *image).then_some(())
    })
    .await;
}

#[test]
fn an_import_outlives_its_leader_and_reaches_a_late_member_in_a_snapshot() {
    store_sim::test(async {
        let mut mesh = Mesh::form(3, Options::with_frequent_snapshots()).await;
        mesh.put("/skein/own", "v").await;
        begin(&mesh).await;
        let first = mesh.leader().await;
        let missed = mesh.node(first).store.status().last_log;
        mesh.kill(first);
        let (name, roles) = ("ann".to_owned(), vec!["root".to_owned()]);
        let (roles, users) = (Vec::new(), vec![ImportedUser { name, roles }]);
        step(&mesh, ImportStep::Accounts { roles, users }).await;
        // All at the revision of the store's own key.
        step(&mesh, ImportStep::Keys(vec![created(0, 2), created(1, 2)])).await;
        let mut through = BASE;
        while mesh.leader_node().await.store.status().purged <= missed + 1 {
            // Each step ends within a revision.
            let events = [1, 2].map(|n| created(2 * through + n, through + n));
            let changes = ImportedChanges {
                after: through,
                events: events.into(),
                through: through + 1,
            };
            step(&mesh, ImportStep::Changes(changes)).await;
            through += 1;
        }
        mesh.restart(first).await;
        let image = mesh.leader_node().await.store.image();
        assert_eq!(image.import().unwrap().meta().revision, through);
        until_all_have(&mesh, &image).await;

        let changes = ImportedChanges {
            after: through,
            events: Vec::new(),
            through: through + 1,
        };
        step(&mesh, ImportStep::Changes(changes)).await;
        finish(&mesh, through + 1).await;
        let image = mesh.leader_node().await.store.image();
        assert!(image.get(b"k0001").is_some() && image.get(b"/skein/own").is_some());
        assert!(image.auth().user("ann").is_some());
        until_all_have(&mesh, &image).await;
    });
}

#[test]
fn the_backend_gets_all_imported_keys() {
    store_sim::test(async {
        let mut mesh = Mesh::form(1, Options::with_backend()).await;
        let restart = async |mesh: &mut Mesh| {
            let image = mesh.node(0).store.image();
            mesh.node(0).store.shutdown().await;
            mesh.kill(0);
            mesh.restart(0).await;
            until_all_have(mesh, &image).await;
        };
        mesh.put("/skein/own", "v").await;
        restart(&mut mesh).await;
        begin(&mesh).await;
        step(&mesh, ImportStep::Keys(vec![created(0, 2), created(1, 2)])).await;
        restart(&mut mesh).await;
        finish(&mesh, BASE).await;
        let applied = mesh.node(0).store.applied();
        restart(&mut mesh).await;
        let recovery = mesh.node(0).store.status().recovery;
        assert_eq!(recovery.source, RecoverySource::Backend);
        assert!(recovery.index >= applied && recovery.corruption.is_empty());
    });
}
