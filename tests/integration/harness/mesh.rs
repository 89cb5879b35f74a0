//! A mesh of node processes, without the built-in CA.

use std::io::Write;
use std::net::{IpAddr, SocketAddr};
use std::os::unix::fs::OpenOptionsExt;
use std::path::Path;
use std::sync::{Arc, Once, Weak, mpsc};

use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use control_api::v1::ConfigState;
use parking_lot::Mutex;
use serde_json::Value;
use tempfile::TempDir;

use super::skein::{self, CommandOutput};
use super::{Node, Subnet, until, until_some};

/// Flushes freshly built binaries to disk once, so that they do not delay a node's fsync.
static BUILT: Once = Once::new();

/// The mesh of [`Mesh::shared`], which stops with its last test.
static SHARED: Mutex<Weak<Mesh>> = Mutex::new(Weak::new());

/// A group of nodes that use each other as seeds.
pub(crate) struct Mesh {
    /// All nodes, running or not. Declared first, so that they are dropped before their resources.
    pub(crate) nodes: Vec<Node>,
    /// Their addresses.
    pub(crate) subnet: Subnet,
    /// Their data and logs.
    pub(crate) dir: TempDir,
}

impl Mesh {
    /// Starts `count` nodes and waits until they form a mesh with a quorum.
    pub(crate) fn start(count: usize) -> Self {
        let mut mesh = Self::prepare(count);
        for node in &mut mesh.nodes {
            node.start();
        }
        mesh.wait_formed();
        mesh
    }

    /// Three nodes that the running tests share. For a test that uses only keys of its own, and
    /// depends on no revision.
    pub(crate) fn shared() -> Arc<Self> {
        testkit::machine::share();
        let mut shared = SHARED.lock();
        if let Some(mesh) = shared.upgrade() {
            return mesh;
        }
        let (mut mesh, (sender, started)) = (Self::prepare(3), mpsc::channel());
        // Nodes exit with the thread that started them, and these may outlive this test.
        std::thread::spawn(move || {
            mesh.nodes.iter_mut().for_each(Node::start);
            sender.send(Arc::new(mesh)).expect("the test is waiting");
            loop {
                std::thread::park();
            }
        });
        let mesh = started.recv().expect("the nodes start");
        mesh.wait_formed();
        *shared = Arc::downgrade(&mesh);
        mesh
    }

    /// Configures `count` nodes without starting them.
    pub(crate) fn prepare(count: usize) -> Self {
        testkit::machine::admit(count);
        let Self { subnet, dir, .. } = Self::empty();
        let key = dir.path().join("gossip.key");
        write_gossip_key(&key);
        let ips: Vec<IpAddr> = (1..=count)
            .map(|n| subnet.ip(u8::try_from(n).expect("few nodes")).into())
            .collect();
        let seeds: Vec<String> = ips.iter().map(|ip| format!("{ip}:7946")).collect();
        let nodes = ips.iter().enumerate().map(|(index, &ip)| {
            let mut node = Node::new(&format!("n{}", index + 1), ip, dir.path());
            node = node.with(&["--gossip-key-file", &key.display().to_string()]);
            if count > 1 {
                node = node.with(&["--bootstrap-expect", &count.to_string()]);
                node = node.with(&["--join", &seeds.join(",")]);
            }
            node
        });
        let nodes = nodes.collect();
        Self { subnet, dir, nodes }
    }

    /// Reserves a subnet and a directory, without any node.
    pub(crate) fn empty() -> Self {
        BUILT.call_once(rustix::fs::sync);
        Self {
            nodes: Vec::new(),
            subnet: Subnet::claim(),
            dir: testkit::scratch_dir(),
        }
    }

    /// Adds arguments to all nodes for their next start.
    pub(crate) fn with(self, arguments: &[&str]) -> Self {
        let nodes = self.nodes.into_iter();
        let nodes = nodes.map(|node| node.with(arguments)).collect();
        Self { nodes, ..self }
    }

    /// Waits until all running nodes are in one mesh with a leader.
    pub(crate) fn wait_formed(&self) {
        let count = self.running().count();
        let servers = || self.running().filter(|node| !node.is_agent());
        // A new mesh has no cluster version for up to half a second. If a server stops by then,
        // writes are refused.
        let needs_version = count == self.nodes.len();
        until("the running nodes form one mesh", || {
            servers().all(|node| {
                node.overview().is_some_and(|status| {
                    let has_version = status["cluster_version"].as_str() > Some("");
                    is_formed(&status, count) && (has_version || !needs_version)
                })
            })
        });
        until("all running nodes serve clients", || {
            servers().all(|node| is_formed_for_clients(node, count))
        });
    }

    /// All client addresses, as `--endpoints` takes them.
    pub(crate) fn endpoints(&self) -> String {
        let all: Vec<_> = self.nodes.iter().map(Node::client).collect();
        all.join(",")
    }

    /// Runs a `skein` command against the whole mesh.
    pub(crate) fn skein(&self, arguments: &[&str]) -> CommandOutput {
        let connection = self.connection_flags();
        let connection: Vec<&str> = connection.iter().map(String::as_str).collect();
        skein::skein(&[arguments, &connection].concat())
    }

    fn connection_flags(&self) -> Vec<String> {
        let is_secure_server =
            |node: &&Node| node.tls.is_empty() && node.has_credentials() && !node.is_agent();
        match self.running().find(is_secure_server) {
            Some(node) => node.connection_flags(),
            None => {
                let endpoints = ["--endpoints".to_owned(), self.endpoints()];
                [&self.nodes[0].tls[..], &endpoints].concat()
            }
        }
    }

    /// Applies `yaml` and waits until all live nodes have applied it.
    #[track_caller]
    pub(crate) fn apply(&self, yaml: &str) -> CommandOutput {
        self.try_apply(yaml, &["--wait"]).ok()
    }

    /// Like [`Self::apply`], for a change that is meant to lose a protection.
    #[track_caller]
    pub(crate) fn apply_opening(&self, yaml: &str) -> CommandOutput {
        self.try_apply(yaml, &["--wait", "--accept-impact"]).ok()
    }

    /// Runs `skein apply` on `yaml` with additional arguments.
    pub(crate) fn try_apply(&self, yaml: &str, arguments: &[&str]) -> CommandOutput {
        let file = tempfile::Builder::new()
            .suffix(".yaml")
            .tempfile_in(self.dir.path());
        let file = file.expect("a temporary file");
        std::fs::write(file.path(), yaml).expect("written");
        let path = file.path().to_str().expect("UTF-8");
        self.skein(&[&["apply", "-f", path], arguments].concat())
    }

    /// Runs `skein` against the whole mesh with `input` on its standard input.
    pub(crate) fn skein_with_input(&self, arguments: &[&str], input: &[u8]) -> CommandOutput {
        let connection = self.connection_flags();
        let connection: Vec<&str> = connection.iter().map(String::as_str).collect();
        skein::skein_with_input(&[arguments, &connection].concat(), input)
    }

    /// The proxy address of every node for this port.
    pub(crate) fn addresses(&self, port: u16) -> Vec<SocketAddr> {
        self.nodes.iter().map(|node| node.address(port)).collect()
    }

    /// The running nodes.
    pub(crate) fn running(&self) -> impl Iterator<Item = &Node> {
        self.nodes.iter().filter(|node| node.is_running())
    }

    /// Waits until every running node sees all of them SYNCED at one revision.
    pub(crate) fn wait_synced(&self) {
        let count = self.running().count();
        until("all running nodes are SYNCED at one revision", || {
            self.running().all(|node| {
                node.overview().is_some_and(|status| {
                    let live = live_nodes(&status);
                    live.len() == count
                        && live.iter().all(|node| {
                            node["state"] == "SYNCED"
                                && node["config_revision"] == status["config_revision"]
                        })
                })
            })
        });
    }

    /// Waits for a leader and returns its index.
    pub(crate) fn leader(&self) -> usize {
        until_some("there is a leader", || {
            let name = self.nodes.iter().find_map(Node::overview)?["leader"]
                .as_str()?
                .to_owned();
            self.nodes.iter().position(|node| node.name == name)
        })
    }
}

/// Whether a status shows a quorum and `count` live nodes.
fn is_formed(status: &Value, count: usize) -> bool {
    status["has_quorum"] == true && live_nodes(status).len() == count
}

/// Whether the node's client port reports the same.
fn is_formed_for_clients(node: &Node, count: usize) -> bool {
    // Only a command takes the TLS flags.
    if !node.tls.is_empty() {
        return node.status().is_some_and(|it| is_formed(&it, count));
    }
    node.mesh_status().is_some_and(|status| {
        let nodes = status.nodes.iter();
        let live = nodes.filter(|it| it.state() != ConfigState::Down);
        status.has_quorum && live.count() == count
    })
}

/// Writes what `skein keygen` would, without the cost of a process.
fn write_gossip_key(path: &Path) {
    let mut options = std::fs::File::options();
    let file = options.write(true).create_new(true).mode(0o600).open(path);
    let key = STANDARD.encode(rand::random::<[u8; 32]>());
    writeln!(file.expect("a key file"), "{key}").expect("written");
}

/// The nodes of a status that are not DOWN.
pub(crate) fn live_nodes(status: &Value) -> Vec<&Value> {
    let nodes = status["nodes"].as_array().expect("nodes");
    nodes
        .iter()
        .filter(|node| node["state"] != "DOWN")
        .collect()
}
