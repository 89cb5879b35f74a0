//! One simulated server across its restarts, and the faults of its directory.

use std::collections::BTreeMap;
use std::net::Ipv4Addr;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU32, Ordering};
use std::time::{Duration, UNIX_EPOCH};
use std::{fs, io};

use model::{NodeId, Version};
use parking_lot::Mutex;
use rpc::Services;
use store_disk::DataDir;
use store_mvcc::{Command, Image};
use store_raft::{DIVERGED_PREFIX, Member, Store, StoreConfig};
use store_server::{Admission, AdmissionError, Limits, Liveness, MemberState, request_join};
use store_sim::{Host, Machine, PEER_PORT, StandIns};
use tokio::time::sleep;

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

    /// Starts it and returns it as a member, unless it is running. With an empty directory, it asks the
    /// others to let it join.
    pub(super) async fn start(&self) -> anyhow::Result<Option<Member>> {
        if self.store().is_some() {
            return Ok(None);
        }
        self.starts.fetch_add(1, Ordering::Relaxed);
        let mut config = StoreConfig::new(DataDir::open(self.dir())?);
        config.has_backend = false;
        config.wal.segment_bytes = SEGMENT_BYTES;
        config.snapshots.every_entries = self.mesh.snapshot_entries;
        config.snapshots.keep_entries = self.mesh.snapshot_entries / 4;
        let host = Host {
            name: self.name.clone(),
            machine: Some(self.machine.clone()),
        };
        let mut server = store_sim::Server::start(&host, config).await?;
        server.serve(StandIns {
            admission: self.mesh.clone(),
            liveness: self.mesh.clone(),
            limits: self.mesh.limits.clone(),
            services: Services::default(),
        });
        let (store, member) = (server.store.clone(), server.member());
        self.mesh
            .running
            .lock()
            .insert(self.machine.ip(), store.clone());
        self.machine.spawn(self.clone().join(store, member.clone()));
        self.machine.spawn(self.clone().supervise(server));
        Ok(Some(member))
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

    async fn join(self, store: Store, member: Member) {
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

    /// Ends the services when a node would.
    async fn supervise(self, server: store_sim::Server) {
        let store = server.store.clone();
        tokio::select! {
            () = store.stopped_by_disk() => return,
            () = store.diverged() => {}
        }
        tracing::info!("this server has diverged");
        drop(server);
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
