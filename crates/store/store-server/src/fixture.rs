//! Fixtures for unit tests.

use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};

use lifecycle::{Shutdown, ShutdownTrigger};
use model::{MeshId, NodeId, Version};
use store_disk::DataDir;
use store_mvcc::{Command, Image, Machine, Op, Proposal, PutOp, TxnOp};
use store_raft::{
    Leader, Member, RaftStatus, Recovery, RecoverySource, Role, Store, StoreConfig, Uncompacted,
};
use tokio::sync::watch;

use crate::watch::hub::WatchHub;
use crate::{Admission, AdmissionError, Limits, Liveness, MemberState, StoreServer};

/// Node 1 is the leader of mesh 9 in term 3, with a log of 1000 entries and no members yet.
pub(crate) fn leading_status() -> RaftStatus {
    RaftStatus {
        id: NodeId(1),
        mesh_id: Some(MeshId(9)),
        role: Role::Leader,
        leader: Some(Leader {
            id: NodeId(1),
            peer_addr: "127.0.0.1:2380".to_owned(),
        }),
        quorum: true,
        term: 3,
        last_log: 1000,
        committed: 1000,
        due: 990,
        applied: 1000,
        snapshot: 0,
        purged: 0,
        voters: Arc::default(),
        joint: false,
        learners: Arc::default(),
        matched: Vec::new(),
        unhealthy: Default::default(),
        responsive: Vec::new(),
        cut_off: Vec::new(),
        stall: None,
        misses_nothing: false,
        fatal: None,
        recovery: Recovery {
            source: RecoverySource::Empty,
            index: 0,
            corruption: Vec::new(),
        },
    }
}

/// A hub that stays at this image.
pub(crate) fn hub(image: Image) -> Arc<WatchHub> {
    let (_trigger, shutdown) = ShutdownTrigger::new();
    let images = watch::Sender::new(image).subscribe();
    let status = watch::Sender::new(leading_status()).subscribe();
    WatchHub::new(images, Uncompacted::default(), status, shutdown)
}

/// The images after successive transactions of `puts` puts each.
pub(crate) fn images(puts: usize) -> impl Iterator<Item = Image> {
    let put = |key: usize| Op::Put(PutOp::new(key.to_string(), ""));
    let txn = TxnOp {
        success: (0..puts).map(put).collect(),
        ..TxnOp::default()
    };
    let mut machine = Machine::new();
    std::iter::repeat_with(move || {
        machine.apply(&Proposal::new(Command::Txn(txn.clone())));
        machine.image()
    })
}

/// Whether `work` passes the runtime's only worker on to another thread, so that other tasks can run.
///
/// It counts the runtime's threads, because the new one may not be scheduled before `work` ends.
pub(crate) fn hands_off_worker(work: impl FnOnce() + Send + 'static) -> bool {
    let threads = Arc::new(AtomicUsize::new(0));
    let counted = threads.clone();
    let runtime = tokio::runtime::Builder::new_multi_thread()
        .worker_threads(1)
        .on_thread_start(move || {
            counted.fetch_add(1, Ordering::Relaxed);
        })
        .build()
        .unwrap();
    runtime.block_on(runtime.spawn(async { work() })).unwrap();
    // This joins the threads.
    drop(runtime);
    threads.load(Ordering::Relaxed) > 1
}

/// A single-member cluster without ports.
pub(crate) async fn single_member(dir: &Path, shutdown: Shutdown) -> (Store, StoreServer) {
    let config = StoreConfig::new(DataDir::open(dir).unwrap());
    let store = Store::start(config).await.unwrap();
    let member = Member {
        id: store.id(),
        name: "alone".to_owned(),
        peer_addr: "127.0.0.1:1".to_owned(),
        client_addr: "127.0.0.1:2".to_owned(),
    };
    store.initialize(vec![member], MeshId(9)).await.unwrap();
    let mut status = store.status_watch();
    status.wait_for(|now| now.leader.is_some()).await.unwrap();
    let (node, limits) = (Arc::new(PermissiveNode), Limits::default());
    let channels = crate::forward::client::PeerChannels::new(None);
    let server = StoreServer::new(
        store.clone(),
        node.clone(),
        node,
        limits,
        shutdown,
        channels,
    );
    (store, server)
}

/// Admits every command and knows nothing about other members.
struct PermissiveNode;

impl Admission for PermissiveNode {
    fn admit(&self, _: &Image, command: Command) -> Result<Command, AdmissionError> {
        Ok(command)
    }

    fn seal_for_forwarding(&self, command: Command) -> Command {
        command
    }
}

impl Liveness for PermissiveNode {
    fn state(&self, _: NodeId) -> MemberState {
        MemberState::Unknown
    }

    fn version(&self, _: NodeId) -> Option<Version> {
        None
    }
}
