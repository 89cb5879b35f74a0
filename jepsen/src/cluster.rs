//! The nodes under test: processes on addresses of their own.
//!
//! Owns how they are started, signalled and ended, their disks, and what they say of themselves.
//! Never decides when; knows no workload.

mod corruption;
pub(crate) mod tmpfs;

use std::net::{Ipv4Addr, SocketAddr};
use std::os::unix::process::ExitStatusExt;
use std::path::{Path, PathBuf};
use std::process::{Child, Command, ExitStatus, Stdio};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicI64, AtomicU32, Ordering};
use std::time::Duration;

use anyhow::Context;
use rustix::process::{Pid, Signal, kill_process};
use serde_json::Value;
use store_api::etcdserverpb::MemberListRequest;
use store_client::{Client, ClientOptions};
use tokio::time::{Instant, sleep};

pub(crate) use self::corruption::{Corruption, undetected};
use crate::builds::Builds;
use crate::cluster::tmpfs::Tmpfs;
use crate::disk::{Disk, DiskFault, Library, Loss, TracedDisk};
use crate::http;
use crate::network::{Link, Network};
use crate::report::print_line;

/// The size of each file of the log: four times as many bytes make a snapshot, and a purge behind it.
pub(crate) const LOG_FILE_BYTES: u64 = 4 * 1024;
/// How long a node may take to end in order.
const STOP_TIMEOUT: Duration = Duration::from_secs(10);
/// Between two looks at whether all is well.
const POLL_INTERVAL: Duration = Duration::from_millis(250);
/// Where distributions put the library that changes the time of day.
const FAKETIME: [&str; 4] = [
    "/usr/lib/x86_64-linux-gnu/faketime/libfaketimeMT.so.1",
    "/usr/lib/aarch64-linux-gnu/faketime/libfaketimeMT.so.1",
    "/usr/lib/faketime/libfaketimeMT.so.1",
    "/usr/local/lib/faketime/libfaketimeMT.so.1",
];

/// All nodes, and the network between them.
pub(crate) struct Cluster {
    pub(crate) nodes: Vec<Node>,
    /// One that is no member, and could be.
    pub(crate) spare: Option<Node>,
    /// Whether it is among the members.
    pub(crate) has_grown: Arc<AtomicBool>,
    pub(crate) network: Network,
    pub(crate) builds: Builds,
    /// To the next version, that is, and not back.
    pub(crate) is_upgrading: bool,
    /// The library, if clocks are to jump.
    faketime: Option<&'static str>,
    /// Processes that ended though nobody ended them.
    pub(crate) crashes: Vec<String>,
    /// How far a fault asked to compact history.
    pub(crate) compacted: Arc<AtomicI64>,
}

/// One node.
pub(crate) struct Node {
    pub(crate) name: String,
    pub(crate) ip: Ipv4Addr,
    /// It runs the next version, if there is a build of it.
    pub(crate) is_newer: bool,
    /// How often it was started: what it remembers in memory only counts from there.
    pub(crate) starts: Arc<AtomicU32>,
    /// What was done to its disk.
    pub(crate) corruptions: Vec<Corruption>,
    pub(crate) data: PathBuf,
    pub(crate) log: PathBuf,
    /// How many seconds its clock is off, as libfaketime reads it.
    clock: PathBuf,
    arguments: Vec<String>,
    child: Option<Child>,
    /// Its disk, if that is to lose power or to fail.
    pub(crate) disk: Option<TracedDisk>,
    /// The file system that its data are on, if that is to be full.
    tmpfs: Option<Tmpfs>,
}

/// Whether a process that got SIGTERM ended by it. Just after its start the signal itself may end it.
fn stopped_cleanly(status: ExitStatus) -> bool {
    status.success() || status.signal() == Some(Signal::TERM.as_raw())
}

/// The library that changes the time of day, if it is installed.
pub(crate) fn faketime() -> Option<&'static str> {
    FAKETIME.into_iter().find(|path| Path::new(path).exists())
}

impl Cluster {
    /// So many nodes that will found a mesh together, with disks and logs below `folder`. If the network has a place
    /// more, there is a spare one.
    pub(crate) fn new(
        builds: Builds,
        network: Network,
        count: usize,
        dir: &Path,
        faketime: Option<&'static str>,
        disks: Option<&Library>,
    ) -> anyhow::Result<Self> {
        let key = dir.join("gossip.key");
        let mut keygen = Command::new(&builds.program.path);
        let made = keygen.args(["keygen", "-o"]).arg(&key).output()?;
        anyhow::ensure!(made.status.success(), "skein keygen failed: {made:?}");
        let ips: Vec<Ipv4Addr> = (0..count).map(|at| network.address(at)).collect();
        let seeds: Vec<String> = ips.iter().map(|ip| format!("{ip}:7946")).collect();
        let join = format!("--join={}", seeds.join(","));
        let common = [
            "--insecure",
            "--workers=1",
            // The members compare their states, too: what they find is a finding.
            "--compare-every=5s",
            &format!("--log-file={LOG_FILE_BYTES}B"),
            &format!("--gossip-key-file={}", key.display()),
            &format!("--bootstrap-expect={count}"),
            &join,
        ];
        // One alone has nobody to ask.
        let common = &common[..common.len() - usize::from(count == 1)];
        let mut nodes = Vec::new();
        for at in 0..network.nodes() {
            let mut node = Node::new(at, network.address(at), dir, common);
            let watch = |library| TracedDisk::new(library, node.log.with_extension("disk"));
            node.disk = disks.map(watch).transpose()?;
            std::fs::create_dir(node.mount_point())?;
            nodes.push(node);
        }
        let spare = nodes.drain(count..).next();
        Ok(Self {
            nodes,
            spare,
            has_grown: Arc::default(),
            network,
            builds,
            is_upgrading: true,
            faketime,
            crashes: Vec::new(),
            compacted: Arc::default(),
        })
    }

    /// Gives each node a file system of its own, which can be full. None has run yet.
    pub(crate) fn mount_tmpfs(&mut self) -> anyhow::Result<()> {
        for node in self.nodes.iter_mut().chain(&mut self.spare) {
            node.tmpfs = Some(Tmpfs::new(node.mount_point())?);
        }
        Ok(())
    }

    /// The spare node starts, and joins the others; returns its name, or `None` if it is among them already.
    pub(crate) fn grow(&mut self) -> anyhow::Result<Option<String>> {
        let Some(mut node) = self.spare.take() else {
            return Ok(None);
        };
        let name = node.name.clone();
        node.is_newer = self.builds.next.is_some();
        self.nodes.push(node);
        self.start(self.nodes.len() - 1)?;
        self.has_grown.store(true, Ordering::Relaxed);
        Ok(Some(name))
    }

    /// The last node, which does not run and has an empty disk, is the spare one.
    pub(crate) fn shrink(&mut self) {
        self.spare = self.nodes.pop();
        self.has_grown.store(false, Ordering::Relaxed);
    }

    /// Ends all nodes for good, and leaves their data in the folder of the run.
    pub(crate) fn shut_down(&mut self) -> anyhow::Result<()> {
        // What it said counts, too.
        self.nodes.extend(self.spare.take());
        for at in 0..self.nodes.len() {
            self.kill(at)?;
        }
        let mut mounts = self.nodes.iter_mut().filter_map(|node| node.tmpfs.take());
        mounts.try_for_each(Tmpfs::persist)
    }

    /// Starts a node that does not run. There is room on its disk then.
    pub(crate) fn start(&mut self, at: usize) -> anyhow::Result<()> {
        let node = &mut self.nodes[at];
        if node.child.is_some() {
            return Ok(());
        }
        let open = |ending: &str| {
            let path = node.log.with_extension(ending);
            std::fs::File::options()
                .create(true)
                .append(true)
                .open(path)
        };
        node.free_space()?;
        let mut command = self.network.command(at, "env");
        let mut libraries = Vec::new();
        if let Some(library) = self.faketime {
            libraries.push(library.to_owned());
            command.args([
                format!("FAKETIME_TIMESTAMP_FILE={}", node.clock.display()),
                "FAKETIME_NO_CACHE=1".into(),
                "FAKETIME_DONT_FAKE_MONOTONIC=1".into(),
            ]);
        }
        command.stdin(Stdio::null());
        if let Some(disk) = &mut node.disk {
            let (environment, pipe) = disk.start(&node.data)?;
            libraries.push(disk.library());
            command.args(environment).stdin(pipe);
        }
        command.arg(format!("LD_PRELOAD={}", libraries.join(":")));
        let program = self.builds.path_for(node.is_newer);
        command.arg(program).arg("node").args(&node.arguments);
        command.stdout(open("access")?).stderr(open("log")?);
        node.starts.fetch_add(1, Ordering::Relaxed);
        node.child = Some(command.spawn().context("cannot run nsenter")?);
        Ok(())
    }

    /// Whether the process of a node runs.
    pub(crate) fn is_running(&mut self, at: usize) -> bool {
        let child = self.nodes[at].child.as_mut();
        child.is_some_and(|child| matches!(child.try_wait(), Ok(None)))
    }

    /// `kill -9`. Whoever ended before that is noted.
    pub(crate) fn kill(&mut self, at: usize) -> anyhow::Result<()> {
        let node = &mut self.nodes[at];
        let Some(mut child) = node.child.take() else {
            return Ok(());
        };
        if let Some(status) = child.try_wait()? {
            let (name, log) = (&node.name, node.log.display());
            self.crashes
                .push(format!("{name} ended by itself, {status}; see {log}"));
            return Ok(());
        }
        child.kill()?;
        child.wait()?;
        Ok(())
    }

    /// SIGTERM, and `kill -9` if the node has not ended in time.
    pub(crate) async fn stop(&mut self, at: usize) -> anyhow::Result<()> {
        if !self.is_running(at) {
            return self.kill(at);
        }
        self.nodes[at].signal(Signal::TERM)?;
        let deadline = Instant::now() + STOP_TIMEOUT;
        while Instant::now() < deadline {
            let node = &mut self.nodes[at];
            let ended = node.child.as_mut().map(Child::try_wait).transpose()?;
            if let Some(status) = ended.flatten() {
                node.child = None;
                if !stopped_cleanly(status) {
                    let (name, log) = (&node.name, node.log.display());
                    let what = format!("{name} did not stop in order, {status}; see {log}");
                    self.crashes.push(what);
                }
                return Ok(());
            }
            sleep(POLL_INTERVAL).await;
        }
        // It may end just now, as it was asked to.
        if let Some(mut child) = self.nodes[at].child.take() {
            child.kill()?;
            child.wait()?;
        }
        Ok(())
    }

    /// Starts whoever does not run though it should, and ends what a fault left behind that was not healed.
    pub(crate) fn heal_all(&mut self) -> anyhow::Result<()> {
        self.network.change(|_, _, link| *link = Link::default());
        for at in 0..self.nodes.len() {
            self.nodes[at].signal(Signal::CONT)?;
            self.nodes[at].free_space()?;
            self.nodes[at].inject_disk_fault(DiskFault::Slow(Duration::ZERO))?;
            let child = self.nodes[at].child.as_mut();
            if child.is_some_and(|child| !matches!(child.try_wait(), Ok(None))) {
                self.kill(at)?;
            }
            self.start(at)?;
        }
        Ok(())
    }

    /// Replaces the disk of a node that does not run by an empty one.
    pub(crate) fn wipe(&mut self, at: usize) -> anyhow::Result<()> {
        let node = &mut self.nodes[at];
        if let Some(disk) = &mut node.disk {
            *disk.model() = Disk::default();
        }
        // A mesh that went back lets nobody in who is new and of the older version, until its log from
        // before is gone (docs/roadmap.md).
        node.is_newer = self.builds.next.is_some();
        std::fs::remove_dir_all(&node.data).context("cannot empty a disk")
    }

    /// Takes the power from a node: of what was not synced, so much is lost.
    pub(crate) fn lose_power(&mut self, at: usize, loss: Loss) -> anyhow::Result<()> {
        self.kill(at)?;
        if let Some(disk) = &mut self.nodes[at].disk {
            disk.model().lose_power(loss);
        }
        Ok(())
    }

    /// The node that leads, by one that has a quorum.
    pub(crate) async fn leader(&self) -> Option<usize> {
        for node in &self.nodes {
            let status = node.status().await.unwrap_or_default();
            let leader = status["leader"].as_str().unwrap_or_default();
            let index = self.nodes.iter().position(|node| node.name == leader);
            if status["has_quorum"] == true && index.is_some() {
                return index;
            }
        }
        None
    }

    /// A client of some nodes.
    pub(crate) fn client(&self, nodes: &[usize]) -> anyhow::Result<Client> {
        let endpoints = nodes.iter().map(|&at| self.nodes[at].client());
        Ok(Client::new(endpoints, ClientOptions::default())?)
    }

    /// Waits until every node sees all of them in one mesh with a quorum, in which all vote.
    pub(crate) async fn wait_until_healthy(&self, timeout: Duration) -> anyhow::Result<()> {
        let deadline = Instant::now() + timeout;
        loop {
            let Err(error) = self.check_healthy().await else {
                return Ok(());
            };
            if Instant::now() > deadline {
                return Err(error.context(format!("the mesh is not whole after {timeout:?}")));
            }
            sleep(POLL_INTERVAL).await;
        }
    }

    async fn check_healthy(&self) -> anyhow::Result<()> {
        for (at, node) in self.nodes.iter().enumerate() {
            let name = &node.name;
            let status = node.status().await.with_context(|| name.clone())?;
            anyhow::ensure!(status["has_quorum"] == true, "{name} sees no quorum");
            let seen = status["nodes"].as_array().map_or(&[][..], Vec::as_slice);
            let synced = seen.iter().filter(|item| item["state"] == "SYNCED").count();
            let count = self.nodes.len();
            anyhow::ensure!(synced == count, "{name} sees {synced} of {count} SYNCED");
            let linearizable = MemberListRequest { linearizable: true };
            let members = self.client(&[at])?.member_list(linearizable).await?.members;
            let voters = members.iter().filter(|item| !item.is_learner).count();
            let all = members.len();
            anyhow::ensure!(
                voters == count && all == count,
                "{name} knows {all} members, {voters} of them with a vote, instead of {count}"
            );
        }
        Ok(())
    }
}

/// After a fault or an interrupt, too, the disks stay in the folder of the run.
impl Drop for Cluster {
    fn drop(&mut self) {
        if let Err(error) = self.shut_down() {
            print_line(&format!("the disks of the nodes are lost: {error:#}"));
        }
    }
}

impl Node {
    fn new(at: usize, ip: Ipv4Addr, dir: &Path, common: &[&str]) -> Self {
        let name = format!("n{}", at + 1);
        let data = dir.join(&name).join("data");
        let mut arguments = vec![
            format!("--name={name}"),
            format!("--data-dir={}", data.display()),
            format!("--proxy-ip={ip}"),
        ];
        let ports = [
            ("client", 2379),
            ("peer", 2380),
            ("gossip", 7946),
            ("admin", 9901),
        ];
        arguments.extend(ports.map(|(flag, port)| format!("--{flag}-addr={ip}:{port}")));
        arguments.extend(common.iter().map(|&item| item.to_owned()));
        Self {
            ip,
            is_newer: false,
            starts: Arc::default(),
            corruptions: Vec::new(),
            data,
            log: dir.join(format!("{name}.log")),
            clock: dir.join(format!("{name}.clock")),
            arguments,
            child: None,
            disk: None,
            tmpfs: None,
            name,
        }
    }

    /// Its client address.
    pub(crate) fn client(&self) -> String {
        format!("{}:2379", self.ip)
    }

    /// What it says of the mesh.
    pub(crate) async fn status(&self) -> anyhow::Result<Value> {
        let response = http::get(SocketAddr::from((self.ip, 9901)), "/status").await?;
        anyhow::ensure!(response.status == 200, "its status is {}", response.status);
        Ok(serde_json::from_slice(&response.body)?)
    }

    /// Whether its store is open and knows the others.
    pub(crate) async fn has_joined(&self) -> bool {
        let status = self.status().await.unwrap_or_default();
        status["leader"]
            .as_str()
            .is_some_and(|name| !name.is_empty())
    }

    fn pid(&self) -> Option<Pid> {
        let id = self.child.as_ref()?.id();
        Pid::from_raw(i32::try_from(id).ok()?)
    }

    /// Whether it was started, and no fault ended it since.
    pub(crate) fn is_up(&self) -> bool {
        self.child.is_some()
    }

    /// Sends a signal, if it runs.
    pub(crate) fn signal(&self, signal: Signal) -> anyhow::Result<()> {
        if let Some(pid) = self.pid() {
            kill_process(pid, signal)?;
        }
        Ok(())
    }

    /// Where its data directory is, and nothing else.
    fn mount_point(&self) -> &Path {
        self.data.parent().expect("it is in a folder")
    }

    /// From now on there is no room on its disk.
    pub(crate) fn fill_disk(&self) -> anyhow::Result<()> {
        self.tmpfs.as_ref().map_or(Ok(()), Tmpfs::fill)
    }

    /// There is room again.
    pub(crate) fn free_space(&self) -> anyhow::Result<()> {
        self.tmpfs.as_ref().map_or(Ok(()), Tmpfs::free)
    }

    /// From now on its disk does this wrong, until the next start.
    pub(crate) fn inject_disk_fault(&self, trouble: DiskFault) -> anyhow::Result<()> {
        match &self.disk {
            Some(disk) => Ok(disk.inject(trouble)?),
            None => Ok(()),
        }
    }

    /// Sets its time of day so many seconds off.
    pub(crate) fn set_clock(&self, seconds: i64) -> anyhow::Result<()> {
        // A process that reads half of it ends.
        let temporary = self.clock.with_extension("new");
        std::fs::write(&temporary, format!("{seconds:+}\n"))?;
        Ok(std::fs::rename(&temporary, &self.clock)?)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_crash_is_no_answer_to_a_request_to_stop() {
        let ended = ["exit 0", "kill $$", "exit 101", "kill -ABRT $$"].map(|script| {
            let mut command = Command::new("sh");
            command.args(["-c", script]).status().expect("sh runs")
        });
        assert_eq!(ended.map(stopped_cleanly), [true, true, false, false]);
    }
}
