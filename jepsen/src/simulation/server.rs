//! One simulated server: the store and its services, with stand-ins for the rest of a node.

use std::collections::BTreeMap;
use std::net::Ipv4Addr;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU32, Ordering};
use std::time::{Duration, UNIX_EPOCH};
use std::{fs, io};

use lifecycle::ShutdownTrigger;
use model::{NodeId, Version};
use parking_lot::Mutex;
use rpc::Services;
use store_disk::DataDir;
use store_mvcc::{Command, Image};
use store_raft::{DIVERGED_PREFIX, Member, Store, StoreConfig};
use store_server::{
    Admission, AdmissionError, DataKeyStore, Limits, Liveness, MemberState, NodeDescription,
    PeerChannels, StoreServer, request_join,
};
use store_sim::Machine;
use tokio::time::sleep;

pub(super) const CLIENT_PORT: u16 = 2379;
const PEER_PORT: u16 = 2380;
/// Small, so that a run fills and purges segments.
const SEGMENT_BYTES: u64 = 16 << 10;
const JOIN_INTERVAL: Duration = Duration::from_millis(500);

/// What the servers of a run share. It stands in for gossip, which is never wrong here.
pub(super) struct Mesh {
    pub(super) snapshot_entries: u64,
    pub(super) limits: Limits,
    pub(super) running: Mutex<BTreeMap<Ipv4Addr, Store>>,
}

#[derive(Clone)]
pub(super) struct Server {
    pub(super) machine: Machine,
    pub(super) starts: Arc<AtomicU32>,
    /// Its store has stopped, because a leader lacks entries that it has committed.
    pub(super) has_diverged: Arc<AtomicBool>,
    name: String,
    mesh: Arc<Mesh>,
}

impl Server {
    pub(super) fn new(number: u8, mesh: &Arc<Mesh>) -> Self {
        Self {
            machine: Machine::new(number),
            starts: Arc::default(),
            has_diverged: Arc::default(),
            name: format!("n{number}"),
            mesh: mesh.clone(),
        }
    }

    /// Its store, while its process runs.
    pub(super) fn store(&self) -> Option<Store> {
        self.mesh.running.lock().get(&self.machine.ip()).cloned()
    }

    pub(super) fn member(&self, id: NodeId) -> Member {
        Member {
            id,
            name: self.name.clone(),
            peer_addr: self.machine.address(PEER_PORT).to_string(),
            client_addr: self.machine.address(CLIENT_PORT).to_string(),
        }
    }

    /// Starts it unless it is running. With an empty directory, it asks the others to let it join.
    pub(super) async fn start(&self) -> anyhow::Result<()> {
        if self.store().is_some() {
            return Ok(());
        }
        self.starts.fetch_add(1, Ordering::Relaxed);
        let mut config = StoreConfig::new(DataDir::open(self.dir())?);
        config.has_backend = false;
        config.wal.disk = self.machine.disk();
        config.wal.segment_bytes = SEGMENT_BYTES;
        config.snapshots.every_entries = self.mesh.snapshot_entries;
        config.snapshots.keep_entries = self.mesh.snapshot_entries / 4;
        let store = self.machine.spawn(Store::start(config)).await??;
        self.mesh
            .running
            .lock()
            .insert(self.machine.ip(), store.clone());
        self.machine.spawn(self.clone().join(store.clone()));
        self.machine.spawn(self.clone().serve(store));
        Ok(())
    }

    pub(super) fn kill(&self) {
        self.machine.kill();
        self.mesh.running.lock().remove(&self.machine.ip());
        self.has_diverged.store(false, Ordering::Relaxed);
    }

    /// Kills it, and deletes its directory.
    pub(super) fn wipe(&self) -> io::Result<()> {
        self.kill();
        fs::remove_dir_all(self.dir())
    }

    /// Like [`Self::wipe`], but leaves the folder in which a node keeps the writes that the mesh lost.
    pub(super) fn set_aside(&self) -> anyhow::Result<()> {
        self.wipe()?;
        let now = host::wall_clock().duration_since(UNIX_EPOCH)?.as_secs();
        Ok(fs::create_dir(
            DataDir::open(self.dir())?
                .path()
                .join(format!("{DIVERGED_PREFIX}-{now}")),
        )?)
    }

    /// Copies its directory, like a snapshot of a virtual machine's disk.
    pub(super) fn save_copy(&self) -> io::Result<()> {
        copy_dir(self.dir(), &self.copy())
    }

    /// Kills it, and puts the copy back.
    pub(super) fn revert(&self) -> io::Result<()> {
        self.wipe()?;
        fs::rename(self.copy(), self.dir())
    }

    fn dir(&self) -> &Path {
        Path::new(&self.name)
    }

    fn copy(&self) -> PathBuf {
        self.dir().with_extension("copy")
    }

    async fn join(self, store: Store) {
        let member = self.member(store.id());
        sleep(JOIN_INTERVAL).await;
        while !store.status().is_committed_member(member.id) {
            let peers: Vec<_> = self
                .mesh
                .running
                .lock()
                .keys()
                .map(|ip| format!("{ip}:{PEER_PORT}"))
                .collect();
            match request_join(None, &peers, &member, Version::CURRENT, store.mesh_id()).await {
                Ok(_) => return,
                Err(error) => tracing::debug!(%error, "failed to join"),
            }
            sleep(JOIN_INTERVAL).await;
        }
    }

    async fn serve(self, store: Store) {
        let (_trigger, shutdown) = ShutdownTrigger::new();
        let (mesh, channels) = (&self.mesh, PeerChannels::new(None));
        let server = StoreServer::new(
            store.clone(),
            mesh.clone(),
            mesh.clone(),
            mesh.limits.clone(),
            shutdown.clone(),
            channels,
        );
        let description = NodeDescription {
            node: self.member(store.id()),
            is_bootstrapping: false,
        };
        let peers = server.peer_services(Arc::new(move || description.clone()), mesh.clone());
        let clients = server.client_services(Arc::new(String::new), Services::default());
        let mut tasks = tokio::task::JoinSet::new();
        tasks.spawn(server.watch_task());
        tasks.spawn(server.lease_task());
        tasks.spawn(server.autopilot_task());
        tasks.spawn(
            self.machine
                .serve(PEER_PORT, Arc::new(peers), shutdown.clone()),
        );
        tasks.spawn(self.machine.serve(CLIENT_PORT, clients, shutdown));
        tokio::select! {
            () = store.stopped_by_disk() => return,
            () = store.diverged() => {}
        }
        tracing::info!("this server has diverged");
        drop(tasks);
        store.shutdown().await;
        self.has_diverged.store(true, Ordering::Relaxed);
    }
}

fn copy_dir(from: &Path, to: &Path) -> io::Result<()> {
    fs::create_dir(to)?;
    for entry in fs::read_dir(from)? {
        let name = entry?.file_name();
        let (from, to) = (from.join(&name), to.join(&name));
        match from.is_dir() {
            true => copy_dir(&from, &to)?,
            false => _ = fs::copy(from, to)?,
        }
    }
    Ok(())
}

impl Liveness for Mesh {
    fn state(&self, id: NodeId) -> MemberState {
        match self.running.lock().values().any(|store| store.id() == id) {
            true => MemberState::Alive,
            false => MemberState::Dead,
        }
    }

    fn version(&self, _: NodeId) -> Option<Version> {
        Some(Version::CURRENT)
    }
}

impl Admission for Mesh {
    fn admit(&self, _: &Image, command: Command) -> Result<Command, AdmissionError> {
        Ok(command)
    }

    fn seal_for_forwarding(&self, command: Command) -> Command {
        command
    }
}

impl DataKeyStore for Mesh {
    fn share(&self, _: &[u8]) -> Result<Vec<u8>, String> {
        Err("a simulated server has no data keys".to_owned())
    }
}
