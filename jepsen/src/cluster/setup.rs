//! Makes the nodes a mesh, either with `skein init` and `skein join` or with the flags of `skein
//! node`.

use std::net::{Ipv4Addr, SocketAddr};
use std::path::{Path, PathBuf};
use std::time::Duration;

use mesh_identity::CredentialsDir;
use tokio::time::{Instant, sleep};

use super::{Cluster, LOG_FILE_BYTES, Node, POLL_INTERVAL};
use crate::access::{Access, Cli};

/// The server token, in the run's directory. It exists once the mesh is founded.
const TOKEN_FILE: &str = "token";
/// How long the first node may take to found the mesh.
const FOUNDING_TIMEOUT: Duration = Duration::from_secs(60);
/// A command that takes longer is killed, so that it does not hold up the nemesis.
const COMMAND_TIMEOUT: Duration = Duration::from_secs(6);

/// How the mesh is made, as named on the command line.
#[derive(Debug, Clone, Copy, PartialEq, Eq, clap::ValueEnum)]
pub(crate) enum Setup {
    /// `skein init` and `skein join`, with the built-in CA
    Join,
    /// `skein node --insecure`, with a gossip key file and `--bootstrap-expect`
    Flags,
}

impl Setup {
    pub(crate) const fn name(self) -> &'static str {
        match self {
            Self::Join => "join",
            Self::Flags => "flags",
        }
    }
}

impl Cluster {
    /// Starts all nodes of a new mesh, and waits up to `timeout` until it is healthy.
    pub(crate) async fn form(&mut self, setup: Setup, timeout: Duration) -> anyhow::Result<()> {
        self.setup = setup;
        if setup == Setup::Join {
            self.start(0)?;
            self.log_in(0).await?;
            self.replace_token().await?;
        }
        (0..self.nodes.len()).try_for_each(|index| self.start(index))?;
        self.wait_until_healthy(timeout).await?;
        if setup == Setup::Join {
            // The first token names only the founder.
            self.replace_token().await?;
        }
        Ok(())
    }

    /// The subcommand and the flags that start `node`.
    pub(super) fn arguments(&self, node: &Node) -> Vec<String> {
        let (ip, token) = (node.ip, self.dir.join(TOKEN_FILE));
        let mut arguments = match self.setup {
            Setup::Flags => self.manual_arguments(ip),
            Setup::Join if token.exists() => vec![
                "join".to_owned(),
                format!("--token-file={}", token.display()),
                format!("--advertise={ip}"),
            ],
            Setup::Join => vec![
                "init".to_owned(),
                format!("--certificate-ttl={}s", self.certificate_ttl.as_secs()),
                format!("--advertise={ip}"),
            ],
        };
        arguments.extend([
            format!("--name={}", node.name),
            format!("--data-dir={}", node.data.display()),
            format!("--proxy-ip={ip}"),
            "--workers=1".to_owned(),
        ]);
        arguments.extend(node.flags.clone().unwrap_or_else(|| {
            vec![
                format!("--log-file={LOG_FILE_BYTES}B"),
                // The members' own corruption check serves as one more checker.
                "--compare-every=5s".to_owned(),
            ]
        }));
        arguments
    }

    fn manual_arguments(&self, ip: Ipv4Addr) -> Vec<String> {
        let founders = self.founders;
        let mut arguments = vec![
            "node".to_owned(),
            "--insecure".to_owned(),
            format!("--gossip-key-file={}", gossip_key(&self.dir).display()),
            format!("--bootstrap-expect={founders}"),
        ];
        let ports = [
            ("client", 2379),
            ("peer", 2380),
            ("gossip", 7946),
            ("admin", 9901),
        ];
        arguments.extend(ports.map(|(flag, port)| format!("--{flag}-addr={ip}:{port}")));
        // A single node has no seeds to join.
        if founders > 1 {
            let seed = |index| format!("{}:7946", self.network.address(index));
            let seeds: Vec<String> = (0..founders).map(seed).collect();
            arguments.push(format!("--join={}", seeds.join(",")));
        }
        arguments
    }

    /// Logs the harness in as an admin, with a token from this node.
    pub(crate) async fn log_in(&mut self, index: usize) -> anyhow::Result<()> {
        let data_dir = format!("--data-dir={}", self.nodes[index].data.display());
        let deadline = Instant::now() + FOUNDING_TIMEOUT;
        let token = loop {
            match self
                .skein(&["token", "create", "--role=admin", &data_dir])
                .await
            {
                Ok(token) => break token,
                Err(error) if Instant::now() > deadline => return Err(error),
                Err(_) => sleep(POLL_INTERVAL).await,
            }
        };
        let context = self.dir.join("config/skein/contexts/default");
        if context.exists() {
            std::fs::remove_dir_all(&context)?;
        }
        self.skein(&["login", token.trim()]).await?;
        let login = CredentialsDir::new(context);
        let servers = self
            .nodes
            .iter()
            .map(|node| SocketAddr::from((node.ip, 2379)).into());
        self.access = Access::of_login(&login, servers.collect())?;
        Ok(())
    }

    /// Replaces the server token with one that has the current servers and root. It outlasts the
    /// `clock` fault's jumps.
    pub(crate) async fn replace_token(&self) -> anyhow::Result<()> {
        self.replace_token_with("--role=server").await
    }

    /// The same for any role. The next node that joins gets that role.
    pub(crate) async fn replace_token_with(&self, role: &str) -> anyhow::Result<()> {
        let create = ["token", "create", role, "--uses=0", "--ttl=72h"];
        let token = self.administer(&create).await?;
        // Replace the file atomically: a node may be starting.
        let temporary = self.dir.join("token.new");
        std::fs::write(&temporary, token)?;
        Ok(std::fs::rename(temporary, self.dir.join(TOKEN_FILE))?)
    }

    /// Whether the node has yet to get its identity. Until then `skein join` exits if a fault keeps
    /// it from the mesh.
    pub(crate) fn is_enrolling(&self, index: usize) -> bool {
        self.setup == Setup::Join && !CredentialsDir::of_node(&self.nodes[index].data).is_set_up()
    }

    /// Frees the name of a stopped node whose disk is or will be wiped, as its operator would. If
    /// that fails, so does the node's join, which [`Self::retry_failed_joins`] then repeats.
    pub(crate) async fn release_name(&self, index: usize) {
        if self.setup == Setup::Join {
            let _ = self
                .administer(&["member", "remove", &self.nodes[index].name])
                .await;
            let _ = self.replace_token().await;
        }
    }

    /// Starts over on each node whose `skein join` has given up.
    pub(crate) async fn retry_failed_joins(&mut self) -> anyhow::Result<()> {
        for index in 0..self.nodes.len() {
            if self.nodes[index].is_up() && !self.is_running(index) && self.is_enrolling(index) {
                self.kill(index)?;
                self.release_name(index).await;
                self.wipe(index)?;
                self.start(index)?;
            }
        }
        Ok(())
    }

    /// Runs a command as the admin, against all nodes, and returns its output.
    pub(crate) async fn administer(&self, arguments: &[&str]) -> anyhow::Result<String> {
        let endpoints: Vec<String> = self.nodes.iter().map(Node::client).collect();
        let endpoints = format!("--endpoints={}", endpoints.join(","));
        self.skein(&[arguments, &[&endpoints]].concat()).await
    }

    pub(crate) fn cli(&self) -> Cli {
        Cli {
            program: self.builds.program.path.clone(),
            config_home: self.dir.join("config"),
        }
    }

    async fn skein(&self, arguments: &[&str]) -> anyhow::Result<String> {
        self.cli().run(arguments, COMMAND_TIMEOUT).await
    }
}

/// The gossip key file of [`Setup::Flags`].
pub(super) fn gossip_key(dir: &Path) -> PathBuf {
    dir.join("gossip.key")
}
