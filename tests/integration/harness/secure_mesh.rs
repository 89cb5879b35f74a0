//! A mesh made by `skein init` and `skein join`, and logins to it.

use std::ops::{Deref, DerefMut};
use std::path::PathBuf;
use std::process::Command;

use tempfile::TempDir;

use super::mesh::Mesh;
use super::node::Node;
use super::skein::{self, CommandOutput};
use super::{Subnet, until, until_some};

/// A mesh with the built-in CA. Its nodes are named `n1`, `n2` and so on.
pub(crate) struct SecureMesh {
    mesh: Mesh,
    node_flags: Vec<String>,
    /// The number of nodes prepared so far, including those that never joined.
    prepared: u8,
    /// Each node's `--service-range`.
    service_ranges: Vec<Subnet>,
}

/// An operator's machine: a config directory for the contexts of `skein login`.
pub(crate) struct Login {
    config: TempDir,
}

impl SecureMesh {
    /// Starts `servers` servers and waits until all are voters.
    pub(crate) fn start(servers: usize) -> Self {
        Self::start_with(servers, &[], &[])
    }

    /// Like [`Self::start`], with flags for `init` alone and flags for every node.
    pub(crate) fn start_with(servers: usize, init_flags: &[&str], node_flags: &[&str]) -> Self {
        Self::start_in(Mesh::empty(), servers, init_flags, node_flags)
    }

    /// Like [`Self::start`], for tests of services: DNS queries never leave the test's subnet.
    pub(crate) fn for_services(servers: usize) -> Self {
        Self::for_services_with(servers, &[], &[])
    }

    /// Like [`Self::for_services`], with flags for `init` alone and flags for every node.
    pub(crate) fn for_services_with(
        servers: usize,
        init_flags: &[&str],
        node_flags: &[&str],
    ) -> Self {
        let mesh = Mesh::empty();
        let upstream = format!("{}:5353", mesh.subnet.ip(250));
        let node_flags = [&["--dns-servers", &upstream], node_flags].concat();
        Self::start_in(mesh, servers, init_flags, &node_flags)
    }

    /// A mesh without any node yet.
    pub(crate) fn unfounded(mesh: Mesh, node_flags: &[&str]) -> Self {
        Self {
            mesh,
            node_flags: node_flags.iter().map(|&flag| flag.to_owned()).collect(),
            prepared: 0,
            service_ranges: Vec::new(),
        }
    }

    fn start_in(mesh: Mesh, servers: usize, init_flags: &[&str], node_flags: &[&str]) -> Self {
        testkit::machine::admit(servers);
        let mut mesh = Self::unfounded(mesh, node_flags);
        // No other mesh calls a new subnet, so the first start need not listen for one.
        let founder = mesh.prepare(&[&["init", "--new-mesh"], init_flags].concat());
        mesh.add(founder);
        mesh.nodes[0].set_subcommand(&[&["init"], init_flags].concat());
        let token = mesh.init_token();
        for _ in 1..servers {
            let server = mesh.prepare_join(&token);
            mesh.add(server);
        }
        mesh
    }

    /// The server token that `init` printed.
    pub(crate) fn init_token(&self) -> String {
        until_some("`init` prints a token", || {
            let printed = self.nodes[0].access_log();
            let mut words = printed.split_whitespace();
            Some(words.find(|word| word.starts_with("skein1_"))?.to_owned())
        })
    }

    /// Runs `skein token create --role ROLE` with more flags, and returns the token.
    #[track_caller]
    pub(crate) fn token(&self, role: &str, flags: &[&str]) -> String {
        let created = self.skein(&[&["token", "create", "--role", role], flags].concat());
        created.ok().stdout.trim().to_owned()
    }

    /// Configures the next node to run `skein join TOKEN`, without starting or adding it.
    pub(crate) fn prepare_join(&mut self, token: &str) -> Node {
        self.prepare(&["join", token])
    }

    /// Configures the next node to run `subcommand`, without starting or adding it.
    pub(crate) fn prepare(&mut self, subcommand: &[&str]) -> Node {
        self.prepared += 1;
        testkit::machine::admit(self.prepared.into());
        let (name, ip) = (format!("n{}", self.prepared), self.subnet.ip(self.prepared));
        let flags: Vec<&str> = self.node_flags.iter().map(String::as_str).collect();
        let node = Node::new(&name, ip.into(), self.dir.path());
        let mut node = node.with(&["--advertise", &ip.to_string()]).with(&flags);
        for port in ["client", "peer", "gossip", "admin"] {
            node.unset(&format!("--{port}-addr"));
        }
        node.set_subcommand(subcommand);
        let range = Subnet::claim();
        let node = node
            .with(&["--service-range", &format!("{}/24", range.ip(0))])
            .with(&["--service-dns", &format!("{ip}:5353")])
            .with(&["--service-socket", &format!("@skein-{ip}")]);
        self.service_ranges.push(range);
        node
    }

    /// Starts `node`, waits until it is ready (and a voter, if a server), and returns its index.
    pub(crate) fn add(&mut self, mut node: Node) -> usize {
        node.start();
        self.nodes.push(node);
        let index = self.nodes.len() - 1;
        let node = &self.nodes[index];
        until(&format!("{} is ready", node.name), || {
            node.admin("/ready").is_some_and(|page| page.status == 200)
        });
        self.wait_formed();
        if !node.is_agent() {
            // The admin port is much cheaper to poll than a command.
            until(&format!("{} knows that it votes", node.name), || {
                votes(node)
            });
            until(&format!("{} is a voter", node.name), || self.is_voter(node));
        }
        index
    }

    pub(crate) fn is_voter(&self, node: &Node) -> bool {
        let listed = self.skein(&["members", "-o", "json"]);
        listed.code == 0 && {
            let listed = listed.json();
            let mut members = listed["members"].as_array().expect("members").iter();
            members.any(|member| member["name"] == *node.name && member["role"] != "learner")
        }
    }

    /// Adds a server with a new token, and returns its index.
    pub(crate) fn add_server(&mut self) -> usize {
        let token = self.token("server", &[]);
        let server = self.prepare_join(&token);
        self.add(server)
    }

    /// Adds an agent with a token created with `token_flags`, and returns its index.
    pub(crate) fn add_agent(&mut self, token_flags: &[&str]) -> usize {
        let token = self.token("agent", token_flags);
        let agent = self.prepare_join(&token);
        self.add(agent)
    }

    /// The id of the identity `name`, if there is one.
    pub(crate) fn identity_of(&self, name: &str) -> Option<String> {
        let listed = until_some("the identities are listed", || {
            Some(self.skein(&["identity", "list", "-o", "json"])).filter(|it| it.code == 0)
        })
        .json();
        let found = listed["identities"]
            .as_array()?
            .iter()
            .find(|it| it["name"] == name)?;
        Some(found["id"].as_str()?.to_owned())
    }

    /// Logs in as `admin` or `viewer` on a new machine.
    #[track_caller]
    pub(crate) fn login(&self, role: &str) -> Login {
        let login = Login::empty();
        login.skein(&["login", &self.token(role, &[])]).ok();
        login
    }
}

fn votes(node: &Node) -> bool {
    node.overview().is_some_and(|status| {
        let mut nodes = status["nodes"].as_array().expect("nodes").iter();
        nodes.any(|it| it["name"] == *node.name && it["role"] != "learner")
    })
}

impl Deref for SecureMesh {
    type Target = Mesh;

    fn deref(&self) -> &Mesh {
        &self.mesh
    }
}

impl DerefMut for SecureMesh {
    fn deref_mut(&mut self) -> &mut Mesh {
        &mut self.mesh
    }
}

impl Login {
    /// A machine without any context.
    pub(crate) fn empty() -> Self {
        let config = testkit::scratch_dir();
        Self { config }
    }

    /// A command for the binary on this machine.
    pub(crate) fn command(&self) -> Command {
        let mut command = skein::command();
        command.env("XDG_CONFIG_HOME", self.config.path());
        command
    }

    /// Runs `skein` on this machine, without any connection flag.
    pub(crate) fn skein(&self, arguments: &[&str]) -> CommandOutput {
        let output = self.command().args(arguments).output();
        output.expect("skein runs").into()
    }

    /// The credentials directory of the context `default`.
    pub(crate) fn credentials(&self) -> PathBuf {
        self.config.path().join("skein/contexts/default")
    }
}
