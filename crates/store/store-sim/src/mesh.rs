//! The servers of a scripted test, which it can kill and start again.

use std::ops::Deref;
use std::path::Path;

use model::MeshId;
use store_disk::DataDir;
use tempfile::TempDir;

use crate::machine::Machine;
use crate::server::{Host, Server, find_leader};
use crate::world::until;

/// The id of every [`Mesh`].
pub const MESH: MeshId = MeshId(0x5ee);

/// A server as a test suite sets it up. Dropping it must kill it.
pub trait Node: Deref<Target = Server> + Sized {
    /// What the suite's tests can choose.
    type Options;

    /// Starts a server, and serves its ports.
    fn start_on(host: &Host, data: DataDir, options: &Self::Options) -> impl Future<Output = Self>;
}

/// Nodes by index, each with its host and its directory.
pub struct Mesh<N: Node> {
    /// Of the nodes that are started from now on.
    pub options: N::Options,
    nodes: Vec<Option<N>>,
    hosts: Vec<Host>,
    /// The data directories.
    pub dirs: Vec<TempDir>,
}

/// Opens a data directory once the server that was killed has released it.
pub async fn open_when_free(dir: &Path) -> DataDir {
    until("the directory to be free", async || DataDir::open(dir).ok()).await
}

impl<N: Node> Mesh<N> {
    /// Starts `size` nodes without forming a cluster.
    pub async fn unformed(size: usize, options: N::Options) -> Self {
        let mut mesh = Self {
            options,
            nodes: Vec::new(),
            hosts: Vec::new(),
            dirs: Vec::new(),
        };
        for _ in 0..size {
            mesh.add_next().await;
        }
        mesh
    }

    /// Forms a cluster of `size` nodes, and waits for its leader.
    pub async fn form(size: usize, options: N::Options) -> Self {
        let mesh = Self::unformed(size, options).await;
        let members = mesh.running().map(|node| node.member()).collect();
        let formed = mesh.node(0).store.initialize(members, MESH).await;
        formed.expect("new nodes can form a cluster");
        mesh.leader().await;
        mesh
    }

    /// Starts a node that is not a member yet, and returns its index.
    pub async fn add(&mut self, name: &str) -> usize {
        let index = self.nodes.len();
        self.nodes.push(None);
        self.hosts.push(Host::new(name));
        self.dirs.push(testkit::scratch_dir());
        self.start_in_place(index).await;
        index
    }

    /// Like [`Self::add`], and names the node after its index.
    pub async fn add_next(&mut self) -> usize {
        self.add(&format!("node-{}", self.nodes.len())).await
    }

    /// A running node.
    pub fn node(&self, index: usize) -> &N {
        self.nodes[index].as_ref().expect("this node is running")
    }

    /// Every node by its index, with `None` for one that is down.
    pub fn nodes(&self) -> &[Option<N>] {
        &self.nodes
    }

    /// The nodes that are not down.
    pub fn running(&self) -> impl Iterator<Item = &N> {
        self.nodes.iter().flatten()
    }

    /// A node's machine, also while it is down.
    pub fn machine(&self, index: usize) -> &Machine {
        let machine = self.hosts[index].machine.as_ref();
        machine.expect("this test is simulated")
    }

    /// A node's data directory.
    pub fn dir(&self, index: usize) -> &Path {
        self.dirs[index].path()
    }

    /// Like `kill -9`.
    pub fn kill(&mut self, index: usize) {
        self.nodes[index].take().expect("this node is running");
    }

    /// Starts a node that was killed, on the same machine.
    pub async fn start_in_place(&mut self, index: usize) {
        let data = open_when_free(self.dir(index)).await;
        let node = N::start_on(&self.hosts[index], data, &self.options).await;
        self.nodes[index] = Some(node);
    }

    /// Starts a node that was killed, with new addresses.
    pub async fn start_again(&mut self, index: usize) {
        self.hosts[index] = Host::new(&self.hosts[index].name);
        self.start_in_place(index).await;
    }

    /// Waits for a leader with a quorum, and returns its index.
    pub async fn leader(&self) -> usize {
        let store = |node: &Option<N>| node.as_ref().map(|node| node.store.clone());
        let leader = async || find_leader(self.nodes.iter().map(store));
        until("a leader", leader).await
    }

    /// Waits for a leader, and returns the index of another running node.
    pub async fn follower(&self) -> usize {
        let leader = self.leader().await;
        let follows = |index: &usize| *index != leader && self.nodes[*index].is_some();
        let follower = (0..self.nodes.len()).find(follows);
        follower.expect("a follower is running")
    }
}
