//! A node's process, on its own loopback address.

use std::net::{IpAddr, SocketAddr};
use std::path::{Path, PathBuf};
use std::process::{Child, Command, ExitStatus, Stdio};
use std::time::{Duration, Instant};

use serde_json::Value;

use super::skein::{self, CommandOutput};
use super::{WAIT_TIMEOUT, timeouts, until_some};

/// The end of a shell script that execs the node.
const EXEC: &str = "exec \"$0\" \"$@\"";

/// The size of a small test file system, in `mount` syntax.
const SMALL_DISK: &str = "16m";

/// The log reserves a whole segment, and the data is in memory.
const SMALL_SEGMENTS: (&str, &str) = ("--wal-segment-size", "4MiB");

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
    /// Empty if the node has the default timeouts.
    timeouts: &'static [(&'static str, &'static str)],
    /// The TLS flags that `skein` commands need to reach the node.
    pub(crate) tls: Vec<String>,
    child: Option<Child>,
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
            timeouts: timeouts::flags(),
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
        self.start_by(skein::command(), &self.default_flags());
    }

    /// Starts the node with another build of the binary, which may lack the harness's flags.
    pub(crate) fn start_as(&mut self, binary: &Path) {
        self.start_by(skein::command_of(binary), &[]);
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
        let mut unshare = Self::mount_namespace();
        unshare.arg("sh");
        self.start_in(unshare, &script);
    }

    /// A command that runs its arguments in a new mount namespace.
    pub(crate) fn mount_namespace() -> Command {
        let mut unshare = Command::new("unshare");
        unshare.arg("--mount");
        if !rustix::process::geteuid().is_root() {
            unshare.arg("--map-root-user");
        }
        unshare
    }

    fn start_in(&mut self, mut shell: Command, script: &str) {
        let binary = skein::command();
        shell.args(["-c", script]).arg(binary.get_program());
        shell.env_remove("SKEIN_DATA_DIR");
        shell.env_remove("SKEIN_LOG").stdin(Stdio::null());
        self.start_by(shell, &self.default_flags());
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

    /// The flags that the harness adds, unless the test has set them.
    fn default_flags(&self) -> Vec<&'static str> {
        let flags = self.timeouts.iter().copied().chain([SMALL_SEGMENTS]);
        let unset = flags.filter(|(flag, _)| !self.arguments.iter().any(|it| it.starts_with(flag)));
        unset.flat_map(|(flag, value)| [flag, value]).collect()
    }

    #[track_caller]
    fn assert_may_stop(&self) {
        assert!(
            self.timeouts.is_empty(),
            "a test that stops a node must call real_timeouts() first"
        );
    }

    fn start_by(&mut self, mut command: Command, flags: &[&str]) {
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
            .args(flags)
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
        self.assert_may_stop();
        self.end_process();
    }

    fn end_process(&mut self) {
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
        self.assert_may_stop();
        let id = i32::try_from(self.child.as_ref().expect("the process is running").id())
            .expect("a pid");
        let pid = rustix::process::Pid::from_raw(id).expect("a pid");
        rustix::process::kill_process(pid, signal).expect("signalled");
    }

    pub(super) fn is_running(&self) -> bool {
        self.child.is_some()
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

    /// Waits until its log contains `text`. A line may be written after its event is visible.
    pub(crate) fn wait_logged(&self, text: &str) {
        let what = format!("the log contains {text:?}");
        until_some(&what, || self.log().contains(text).then_some(()));
    }

    /// Its access log so far.
    pub(crate) fn access_log(&self) -> String {
        std::fs::read_to_string(&self.access_log).unwrap_or_default()
    }

    /// The directory with the node's key, certificate and `ca.pem`, if it uses the built-in CA.
    pub(crate) fn credentials(&self) -> PathBuf {
        self.data.join("credentials")
    }

    pub(super) fn has_credentials(&self) -> bool {
        self.credentials().join("identity.json").exists()
    }

    /// Whether it was set up by `init` or `join` as an agent, and so has no client port.
    pub(crate) fn is_agent(&self) -> bool {
        let identity = std::fs::read(self.credentials().join("identity.json"));
        let identity = serde_json::from_slice::<Value>(&identity.unwrap_or_default());
        identity.is_ok_and(|identity| identity["role"] == "agent")
    }

    pub(super) fn connection_flags(&self) -> Vec<String> {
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
        self.end_process();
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
