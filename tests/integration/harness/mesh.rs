//! Node processes, each on its own loopback address.

use std::io::Write;
use std::net::{IpAddr, SocketAddr};
use std::os::unix::fs::OpenOptionsExt;
use std::path::{Path, PathBuf};
use std::process::{Child, Command, ExitStatus, Stdio};
use std::sync::Once;
use std::time::{Duration, Instant};

use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use serde_json::Value;
use tempfile::TempDir;

use super::skein::{self, CommandOutput};
use super::{Subnet, WAIT_TIMEOUT, until, until_some};

/// Flushes freshly built binaries to disk once, so that they do not delay a node's fsync.
static BUILT: Once = Once::new();

/// The end of a shell script that execs the node.
const EXEC: &str = "exec \"$0\" \"$@\"";

/// The size of a small test file system, in `mount` syntax.
const SMALL_DISK: &str = "16m";

/// A group of nodes that use each other as seeds.
pub(crate) struct Mesh {
    /// All nodes, running or not. Declared first, so that they are dropped before their resources.
    pub(crate) nodes: Vec<Node>,
    /// Their addresses.
    pub(crate) subnet: Subnet,
    /// Their data and logs.
    pub(crate) dir: TempDir,
}

/// One node.
pub(crate) struct Node {
    /// Its name.
    pub(crate) name: String,
    /// The node's address; it uses the default ports.
    pub(crate) ip: IpAddr,
    /// Its data directory.
    pub(crate) data: PathBuf,
    log: PathBuf,
    access_log: PathBuf,
    /// `node`, or `init` or `join` with their own arguments.
    subcommand: Vec<String>,
    arguments: Vec<String>,
    /// The TLS flags that `skein` commands need to reach the node.
    pub(crate) tls: Vec<String>,
    child: Option<Child>,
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

    /// Configures `count` nodes without starting them.
    pub(crate) fn prepare(count: usize) -> Self {
        let Self { subnet, dir, .. } = Self::empty();
        let key = dir.path().join("gossip.key");
        write_gossip_key(&key);
        let ips: Vec<IpAddr> = (1..=count)
            .map(|n| subnet.ip(u8::try_from(n).expect("few nodes")).into())
            .collect();
        let seeds: Vec<String> = ips.iter().map(|ip| format!("{ip}:7946")).collect();
        let nodes = ips.iter().enumerate().map(|(index, &ip)| {
            let mut node = Node::new(&format!("n{}", index + 1), ip, dir.path());
            node.arguments
                .extend(["--gossip-key-file".into(), key.display().to_string()]);
            if count > 1 {
                node.arguments
                    .extend(["--bootstrap-expect".into(), count.to_string()]);
                node.arguments.extend(["--join".into(), seeds.join(",")]);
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
            dir: tempfile::tempdir().expect("a temporary directory"),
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
        let formed = |status: Option<Value>| {
            status.is_some_and(|status| {
                status["has_quorum"] == true && live_nodes(&status).len() == count
            })
        };
        until("the running nodes form one mesh", || {
            let mut servers = self.running().filter(|node| !node.is_agent());
            servers.all(|node| formed(node.overview()))
        });
        until("all running nodes serve clients", || {
            let mut servers = self.running().filter(|node| !node.is_agent());
            servers.all(|node| formed(node.status()))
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
        self.nodes.iter().filter(|node| node.child.is_some())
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

impl Node {
    /// Configures a standalone node without starting it.
    pub(crate) fn new(name: &str, ip: IpAddr, dir: &Path) -> Self {
        let data = dir.join(name);
        let mut arguments = vec!["--name".to_owned(), name.to_owned()];
        arguments.extend(["--data-dir".into(), data.display().to_string()]);
        for (flag, port) in [
            ("client", 2379),
            ("peer", 2380),
            ("gossip", 7946),
            ("admin", 9901),
        ] {
            arguments.extend([format!("--{flag}-addr"), format!("{ip}:{port}")]);
        }
        arguments.extend([
            "--proxy-ip".into(),
            ip.to_string(),
            "--workers".into(),
            "1".into(),
        ]);
        let log = dir.join(format!("{name}.log"));
        Self {
            name: name.to_owned(),
            ip,
            data,
            access_log: log.with_extension("access"),
            log,
            subcommand: vec!["node".to_owned()],
            arguments,
            tls: Vec::new(),
            child: None,
        }
    }

    /// Adds arguments for the next start.
    pub(crate) fn with(mut self, arguments: &[&str]) -> Self {
        self.arguments
            .extend(arguments.iter().map(|&argument| argument.to_owned()));
        self
    }

    /// Replaces `node` on the command line of the next start, for example with `join TOKEN`.
    pub(crate) fn set_subcommand(&mut self, words: &[&str]) {
        self.subcommand = words.iter().map(|&word| word.to_owned()).collect();
    }

    /// Removes a flag and its value for the next start.
    pub(crate) fn unset(&mut self, flag: &str) {
        let index = self.arguments.iter().position(|argument| argument == flag);
        let index = index.expect("the flag is set");
        self.arguments.drain(index..index + 2);
    }

    /// The value of a flag.
    pub(crate) fn flag(&self, flag: &str) -> &str {
        let index = self.arguments.iter().position(|argument| argument == flag);
        &self.arguments[index.expect("the flag is set") + 1]
    }

    /// Changes the value of a flag for the next start.
    pub(crate) fn set(mut self, flag: &str, value: &str) -> Self {
        let index = self.arguments.iter().position(|argument| argument == flag);
        self.arguments[index.expect("the flag is set") + 1] = value.to_owned();
        self
    }

    /// Starts the node, appending to its logs. It exits with the thread that started it, so a
    /// killed test leaves no processes.
    pub(crate) fn start(&mut self) {
        self.start_by(skein::command());
    }

    /// Starts the node with another build of the binary.
    pub(crate) fn start_as(&mut self, binary: &Path) {
        self.start_by(skein::command_of(binary));
    }

    /// Starts the node from a shell that first runs `before`, such as a `ulimit`.
    pub(crate) fn start_after(&mut self, before: &str) {
        self.start_in(Command::new("sh"), &format!("{before}; {EXEC}"));
    }

    /// Starts the node with its data on a small private tmpfs, after running `before` there.
    pub(crate) fn start_on_small_disk(&mut self, before: &str) {
        let data = self.data.display();
        let script = format!(
            "cp -a {data} {data}.copy && mount -t tmpfs -o size={SMALL_DISK} small {data} && \
             cp -a {data}.copy/. {data} && cd {data} && {before}; cd / && {EXEC}"
        );
        let mut unshare = Command::new("unshare");
        unshare.arg("--mount");
        if !rustix::process::geteuid().is_root() {
            unshare.arg("--map-root-user");
        }
        unshare.arg("sh");
        self.start_in(unshare, &script);
    }

    fn start_in(&mut self, mut shell: Command, script: &str) {
        let binary = skein::command();
        shell.args(["-c", script]).arg(binary.get_program());
        shell.env_remove("SKEIN_DATA_DIR");
        shell.env_remove("SKEIN_LOG").stdin(Stdio::null());
        self.start_by(shell);
    }

    /// The path of that file system from outside the node's mount namespace.
    pub(crate) fn small_disk(&self) -> PathBuf {
        let data = self.data.strip_prefix("/").expect("an absolute path");
        PathBuf::from(format!("/proc/{}/root", self.pid())).join(data)
    }

    /// Runs a shell command in the data directory, inside the node's mount namespace.
    pub(crate) fn run_on_disk(&self, command: &str) {
        let mut nsenter = Command::new("nsenter");
        nsenter.args(["--mount", "--target", &self.pid().to_string()]);
        if !rustix::process::geteuid().is_root() {
            nsenter.args(["--user", "--preserve-credentials"]);
        }
        let script = format!("cd {} && {command}", self.data.display());
        let done = nsenter.args(["sh", "-c", &script]).status();
        assert!(done.expect("nsenter runs").success(), "{script}");
    }

    fn start_by(&mut self, mut command: Command) {
        let open = |path: &Path| {
            let file = std::fs::File::options()
                .create(true)
                .append(true)
                .open(path);
            file.expect("a log file")
        };
        let child = command
            .args(&self.subcommand)
            .args(&self.arguments)
            .env("SKEIN_PARENT_PID", std::process::id().to_string())
            .stdout(open(&self.access_log))
            .stderr(open(&self.log))
            .spawn();
        self.child = Some(child.expect("the node starts"));
    }

    /// Runs a node that is expected to exit by itself, such as one that refuses to start. Kills it
    /// on timeout.
    pub(crate) fn run_to_exit(&self) -> CommandOutput {
        let mut command = skein::command();
        command.args(&self.subcommand).args(&self.arguments);
        command.stdout(Stdio::piped()).stderr(Stdio::piped());
        let mut child = command.spawn().expect("skein runs");
        let deadline = Instant::now() + WAIT_TIMEOUT;
        while child.try_wait().expect("the status is readable").is_none() {
            if Instant::now() > deadline {
                child.kill().expect("killed");
            }
            std::thread::sleep(Duration::from_millis(20));
        }
        child.wait_with_output().expect("its output").into()
    }

    /// `kill -9`.
    pub(crate) fn kill(&mut self) {
        if let Some(mut child) = self.child.take() {
            child.kill().expect("killed");
            child.wait().expect("gone");
        }
    }

    /// Sends SIGTERM and waits for the exit status.
    pub(crate) fn stop(&mut self) -> ExitStatus {
        self.signal(rustix::process::Signal::TERM);
        self.wait()
    }

    /// Waits for the exit status.
    pub(crate) fn wait(&mut self) -> ExitStatus {
        let child = self.child.as_mut().expect("the process is running");
        let status = until_some("the node exits", || child.try_wait().expect("a status"));
        self.child = None;
        status
    }

    /// Sends a signal.
    pub(crate) fn signal(&self, signal: rustix::process::Signal) {
        let id = i32::try_from(self.child.as_ref().expect("the process is running").id())
            .expect("a pid");
        let pid = rustix::process::Pid::from_raw(id).expect("a pid");
        rustix::process::kill_process(pid, signal).expect("signalled");
    }

    /// Its process id.
    pub(crate) fn pid(&self) -> u32 {
        self.child.as_ref().expect("the process is running").id()
    }

    /// Its client address.
    pub(crate) fn client(&self) -> String {
        format!("{}:2379", self.ip)
    }

    /// The node's address for this port.
    pub(crate) fn address(&self, port: u16) -> SocketAddr {
        (self.ip, port).into()
    }

    /// Its log so far.
    pub(crate) fn log(&self) -> String {
        std::fs::read_to_string(&self.log).unwrap_or_default()
    }

    /// Whether one line of its log contains all of `parts`.
    pub(crate) fn has_logged(&self, parts: &[&str]) -> bool {
        let log = self.log();
        let mut lines = log.lines();
        lines.any(|line| parts.iter().all(|part| line.contains(part)))
    }

    /// Its access log so far.
    pub(crate) fn access_log(&self) -> String {
        std::fs::read_to_string(&self.access_log).unwrap_or_default()
    }

    /// The directory with the node's key, certificate and `ca.pem`, if it uses the built-in CA.
    pub(crate) fn credentials(&self) -> PathBuf {
        self.data.join("credentials")
    }

    fn has_credentials(&self) -> bool {
        self.credentials().join("identity.json").exists()
    }

    /// Whether it was set up by `init` or `join` as an agent, and so has no client port.
    pub(crate) fn is_agent(&self) -> bool {
        let identity = std::fs::read(self.credentials().join("identity.json"));
        let identity = serde_json::from_slice::<Value>(&identity.unwrap_or_default());
        identity.is_ok_and(|identity| identity["role"] == "agent")
    }

    fn connection_flags(&self) -> Vec<String> {
        if self.tls.is_empty() && self.has_credentials() {
            vec!["--data-dir".to_owned(), self.data.display().to_string()]
        } else {
            self.tls.clone()
        }
    }

    /// Runs a `skein` command against this node alone; from an agent, against its servers.
    pub(crate) fn skein(&self, arguments: &[&str]) -> CommandOutput {
        let mut connection = self.connection_flags();
        if !self.is_agent() {
            connection.extend(["--endpoints".to_owned(), self.client()]);
        }
        let connection: Vec<&str> = connection.iter().map(String::as_str).collect();
        skein::skein(&[arguments, &connection].concat())
    }

    /// Returns `skein status` from this node, or `None` if it does not respond.
    pub(crate) fn status(&self) -> Option<Value> {
        let result = self.skein(&["status", "-o", "json"]);
        (result.code == 0).then(|| result.json())
    }

    /// Like [`Self::status`], but from the admin port, which is cheaper to poll.
    pub(crate) fn overview(&self) -> Option<Value> {
        let page = self.admin("/status")?;
        (page.status == 200).then(|| serde_json::from_str(&page.body).expect("JSON"))
    }

    /// Returns this node's view of the node `name`.
    pub(crate) fn status_of(&self, name: &str) -> Option<Value> {
        let status = self.status()?;
        let nodes = status["nodes"].as_array()?;
        nodes.iter().find(|node| node["name"] == name).cloned()
    }

    /// Returns the health (`healthy`, `unhealthy` or `unknown`) of an endpoint that `url` routes
    /// to.
    pub(crate) fn verdict(&self, url: &str, endpoint: SocketAddr) -> Option<String> {
        let result = self.skein(&["explain", url, "-o", "json"]);
        let explained = (result.code == 0).then(|| result.json())?;
        let targets = explained["chosen"]["targets"].as_array()?.iter();
        let mut endpoints = targets.flat_map(|target| target["endpoints"].as_array().unwrap());
        let found = endpoints.find(|candidate| candidate["address"] == endpoint.to_string())?;
        Some(found["health"]["verdict"].as_str()?.to_owned())
    }

    /// Sums the metric samples whose line starts with `start`.
    pub(crate) fn metric(&self, start: &str) -> f64 {
        let page = self.admin("/metrics").map(|response| response.body);
        let page = page.unwrap_or_default();
        let samples = page.lines().filter(|line| line.starts_with(start));
        let values = samples.filter_map(|line| line.rsplit(' ').next()?.parse::<f64>().ok());
        values.sum()
    }

    /// Fetches a page from the admin port, with the node's own credentials if it has any.
    pub(crate) fn admin(&self, path: &str) -> Option<super::Response> {
        if self.has_credentials() {
            return super::https_get(self.address(9901), &self.credentials(), path).ok();
        }
        super::get(self.address(9901), "admin", path).ok()
    }
}

impl Drop for Node {
    fn drop(&mut self) {
        self.kill();
        if std::thread::panicking() {
            let log = self.log();
            let lines: Vec<&str> = log.lines().collect();
            eprintln!("--- {} ---", self.name);
            for line in &lines[lines.len().saturating_sub(15)..] {
                eprintln!("{line}");
            }
        }
    }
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
