//! The cluster under test: starting, signalling and stopping node processes, their disks, and their
//! status.

mod corruption;
mod node;
pub(crate) mod setup;
pub(crate) mod tmpfs;

use std::os::unix::process::ExitStatusExt;
use std::path::{Path, PathBuf};
use std::process::{Child, Command, ExitStatus, Stdio};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicI64, Ordering};
use std::time::Duration;

use anyhow::Context;
use rustix::process::Signal;
use serde_json::Value;
use store_api::etcdserverpb::MemberListRequest;
use store_client::Client;
use tokio::time::{Instant, sleep};

pub(crate) use self::corruption::{Corruption, undetected};
pub(crate) use self::node::Node;
use crate::access::Access;
use crate::builds::Builds;
use crate::cluster::setup::Setup;
use crate::cluster::tmpfs::Tmpfs;
use crate::console::print_line;
use crate::disk::{Disk, DiskFault, Library, Loss, TracedDisk};
use crate::network::{Link, Network};

/// The size of each log file. Four times this triggers a snapshot and a purge.
pub(crate) const LOG_FILE_BYTES: u64 = 4 * 1024;
/// Messages that must never appear in a node's log, whatever the faults.
pub(crate) const ALARMS: [&str; 2] = ["panicked at", "this member's state is corrupt"];
/// How long a node may take to shut down gracefully.
const STOP_TIMEOUT: Duration = Duration::from_secs(10);
const POLL_INTERVAL: Duration = Duration::from_millis(250);
/// Where distributions install libfaketime.
const FAKETIME: [&str; 4] = [
    "/usr/lib/x86_64-linux-gnu/faketime/libfaketimeMT.so.1",
    "/usr/lib/aarch64-linux-gnu/faketime/libfaketimeMT.so.1",
    "/usr/lib/faketime/libfaketimeMT.so.1",
    "/usr/local/lib/faketime/libfaketimeMT.so.1",
];

/// All nodes, and the network between them.
pub(crate) struct Cluster {
    pub(crate) nodes: Vec<Node>,
    /// A node that can be added as an extra member.
    pub(crate) spare: Option<Node>,
    /// Whether the spare node is currently a member.
    pub(crate) has_grown: Arc<AtomicBool>,
    pub(crate) setup: Setup,
    /// By default short enough that every node renews several times in a run.
    pub(crate) certificate_ttl: Duration,
    pub(crate) access: Access,
    /// The run's directory.
    pub(crate) dir: PathBuf,
    /// The number of nodes without the spare one.
    founders: usize,
    pub(crate) network: Network,
    pub(crate) builds: Builds,
    /// Whether the rolling upgrade is moving to the next version rather than back.
    pub(crate) is_upgrading: bool,
    /// The path of libfaketime, if clock faults are enabled.
    faketime: Option<&'static str>,
    /// Processes that exited unexpectedly.
    pub(crate) crashes: Vec<String>,
    /// The highest revision that the nemesis asked to compact.
    pub(crate) compacted: Arc<AtomicI64>,
}

/// Whether a process exited properly after SIGTERM. Just after startup the signal itself may kill
/// it.
fn stopped_cleanly(status: ExitStatus) -> bool {
    status.success() || status.signal() == Some(Signal::TERM.as_raw())
}

/// The path of libfaketime, if it is installed.
pub(crate) fn faketime() -> Option<&'static str> {
    FAKETIME.into_iter().find(|path| Path::new(path).exists())
}

impl Cluster {
    /// Prepares `count` nodes that will bootstrap together, with disks and logs below `dir`. If the
    /// network has one more address, there is a spare node. They use [`Setup::Flags`] unless
    /// [`Self::form`] selects another.
    pub(crate) fn new(
        builds: Builds,
        network: Network,
        count: usize,
        dir: &Path,
        faketime: Option<&'static str>,
        disks: Option<&Library>,
    ) -> anyhow::Result<Self> {
        let mut keygen = Command::new(&builds.program.path);
        let made = keygen
            .args(["keygen", "-o"])
            .arg(setup::gossip_key(dir))
            .output()?;
        anyhow::ensure!(made.status.success(), "skein keygen failed: {made:?}");
        let mut nodes = Vec::new();
        for index in 0..network.nodes() {
            let mut node = Node::new(index, network.address(index), dir);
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
            setup: Setup::Flags,
            certificate_ttl: Duration::from_secs(60),
            access: Access::default(),
            dir: dir.to_owned(),
            founders: count,
            network,
            builds,
            is_upgrading: true,
            faketime,
            crashes: Vec::new(),
            compacted: Arc::default(),
        })
    }

    /// Mounts a separate file system for each node, so that it can be filled. Call before any node
    /// starts.
    pub(crate) fn mount_tmpfs(&mut self) -> anyhow::Result<()> {
        for node in self.nodes.iter_mut().chain(&mut self.spare) {
            node.tmpfs = Some(Tmpfs::new(node.mount_point())?);
        }
        Ok(())
    }

    /// Starts the spare node and returns its name, or `None` if it is already a member.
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

    /// Makes the last node, which must be stopped and wiped, the spare.
    pub(crate) fn shrink(&mut self) {
        self.spare = self.nodes.pop();
        self.has_grown.store(false, Ordering::Relaxed);
    }

    /// Kills all nodes and leaves their data in the run's directory.
    pub(crate) fn shut_down(&mut self) -> anyhow::Result<()> {
        // The spare node's log is checked too.
        self.nodes.extend(self.spare.take());
        for index in 0..self.nodes.len() {
            self.kill(index)?;
        }
        let mut mounts = self.nodes.iter_mut().filter_map(|node| node.tmpfs.take());
        mounts.try_for_each(Tmpfs::persist)
    }

    /// Starts a node unless it is running, after freeing its disk space.
    pub(crate) fn start(&mut self, index: usize) -> anyhow::Result<()> {
        let arguments = self.arguments(&self.nodes[index]);
        let node = &mut self.nodes[index];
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
        let mut command = self.network.command(node.host, "env");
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
        command.arg(program).args(arguments);
        command.stdout(open("access")?).stderr(open("log")?);
        node.starts.fetch_add(1, Ordering::Relaxed);
        node.child = Some(command.spawn().context("cannot run nsenter")?);
        Ok(())
    }

    /// Whether a node's process is running.
    pub(crate) fn is_running(&mut self, index: usize) -> bool {
        let child = self.nodes[index].child.as_mut();
        child.is_some_and(|child| matches!(child.try_wait(), Ok(None)))
    }

    /// Sends SIGKILL. Records a crash if the process had already exited, other than from a failed
    /// join.
    pub(crate) fn kill(&mut self, index: usize) -> anyhow::Result<()> {
        let is_enrolling = self.is_enrolling(index);
        let node = &mut self.nodes[index];
        let Some(mut child) = node.child.take() else {
            return Ok(());
        };
        if let Some(status) = child.try_wait()? {
            if is_enrolling && matches!(status.code(), Some(1 | 3)) {
                return Ok(());
            }
            let (name, log) = (&node.name, node.log.display());
            self.crashes
                .push(format!("{name} exited unexpectedly, {status}; see {log}"));
            return Ok(());
        }
        child.kill()?;
        child.wait()?;
        Ok(())
    }

    /// Sends SIGTERM, then SIGKILL if the node does not exit in time.
    pub(crate) async fn stop(&mut self, index: usize) -> anyhow::Result<()> {
        if !self.is_running(index) {
            return self.kill(index);
        }
        self.nodes[index].signal(Signal::TERM)?;
        let deadline = Instant::now() + STOP_TIMEOUT;
        while Instant::now() < deadline {
            let node = &mut self.nodes[index];
            let ended = node.child.as_mut().map(Child::try_wait).transpose()?;
            if let Some(status) = ended.flatten() {
                node.child = None;
                if !stopped_cleanly(status) {
                    let (name, log) = (&node.name, node.log.display());
                    let message = format!("{name} did not shut down cleanly, {status}; see {log}");
                    self.crashes.push(message);
                }
                return Ok(());
            }
            sleep(POLL_INTERVAL).await;
        }
        // Not through `kill`, which would record a crash if it exits right now.
        if let Some(mut child) = self.nodes[index].child.take() {
            child.kill()?;
            child.wait()?;
        }
        Ok(())
    }

    /// Heals any remaining faults and starts all stopped nodes.
    pub(crate) fn heal_all(&mut self) -> anyhow::Result<()> {
        self.network.change(|_, _, link| *link = Link::default());
        for index in 0..self.nodes.len() {
            self.nodes[index].signal(Signal::CONT)?;
            self.nodes[index].free_space()?;
            self.nodes[index].inject_disk_fault(DiskFault::Slow(Duration::ZERO))?;
            let child = self.nodes[index].child.as_mut();
            if child.is_some_and(|child| !matches!(child.try_wait(), Ok(None))) {
                self.kill(index)?;
            }
            self.start(index)?;
        }
        Ok(())
    }

    /// Wipes the disk of a stopped node.
    pub(crate) fn wipe(&mut self, index: usize) -> anyhow::Result<()> {
        let node = &mut self.nodes[index];
        if let Some(disk) = &mut node.disk {
            *disk.model() = Disk::default();
        }
        // A downgraded cluster admits no new member of the older version until its earlier log has
        // been purged.
        node.is_newer = self.builds.next.is_some();
        // A failed join leaves no directory.
        if node.data.exists() {
            std::fs::remove_dir_all(&node.data).context("cannot wipe a disk")?;
        }
        Ok(())
    }

    /// Cuts a node's power, losing this much of its unsynced data.
    pub(crate) fn lose_power(&mut self, index: usize, loss: Loss) -> anyhow::Result<()> {
        self.kill(index)?;
        if let Some(disk) = &mut self.nodes[index].disk {
            disk.model().lose_power(loss);
        }
        Ok(())
    }

    /// Fetches a node's `/status`.
    pub(crate) async fn status(&self, index: usize) -> anyhow::Result<Value> {
        self.access
            .admin_page(self.nodes[index].ip, "/status")
            .await
    }

    /// Whether a node's store is open and knows a leader.
    pub(crate) async fn has_joined(&self, index: usize) -> bool {
        let status = self.status(index).await.unwrap_or_default();
        status["leader"]
            .as_str()
            .is_some_and(|name| !name.is_empty())
    }

    /// The leader, according to a node that has a quorum.
    pub(crate) async fn leader(&self) -> Option<usize> {
        for asked in 0..self.nodes.len() {
            let status = self.status(asked).await.unwrap_or_default();
            let leader = status["leader"].as_str().unwrap_or_default();
            let index = self.nodes.iter().position(|node| node.name == leader);
            if status["has_quorum"] == true && index.is_some() {
                return index;
            }
        }
        None
    }

    /// A client of the given nodes.
    pub(crate) fn client(&self, nodes: &[usize]) -> anyhow::Result<Client> {
        let endpoints = nodes.iter().map(|&index| self.nodes[index].client());
        Ok(Client::new(endpoints, self.access.client_options())?)
    }

    /// Waits until every node has a quorum and sees all nodes as synced, healthy voters.
    pub(crate) async fn wait_until_healthy(&mut self, timeout: Duration) -> anyhow::Result<()> {
        let deadline = Instant::now() + timeout;
        loop {
            self.retry_failed_joins().await?;
            let Err(error) = self.check_healthy().await else {
                return Ok(());
            };
            if Instant::now() > deadline {
                return Err(error.context(format!("the cluster is not healthy after {timeout:?}")));
            }
            sleep(POLL_INTERVAL).await;
        }
    }

    async fn check_healthy(&self) -> anyhow::Result<()> {
        for (index, node) in self.nodes.iter().enumerate() {
            let name = &node.name;
            let status = self.status(index).await.with_context(|| name.clone())?;
            anyhow::ensure!(status["has_quorum"] == true, "{name} sees no quorum");
            let seen = status["nodes"].as_array().map_or(&[][..], Vec::as_slice);
            let synced = seen.iter().filter(|peer| peer["state"] == "SYNCED").count();
            let count = self.nodes.len();
            anyhow::ensure!(synced == count, "{name} sees {synced} of {count} SYNCED");
            let tolerance = &status["failure_tolerance"];
            anyhow::ensure!(
                *tolerance == (count - 1) / 2,
                "{name} reports the tolerance {tolerance}"
            );
            let linearizable = MemberListRequest { linearizable: true };
            let members = self
                .client(&[index])?
                .member_list(linearizable)
                .await?
                .members;
            let voters = members.iter().filter(|member| !member.is_learner).count();
            let all = members.len();
            anyhow::ensure!(
                voters == count && all == count,
                "{name} sees {all} members and {voters} voters instead of {count}"
            );
        }
        Ok(())
    }
}

/// Keeps the disks in the run's directory even after an error or an interrupt.
impl Drop for Cluster {
    fn drop(&mut self) {
        if let Err(error) = self.shut_down() {
            print_line(&format!("failed to save the nodes' disks: {error:#}"));
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_crash_is_not_a_clean_stop() {
        let ended = ["exit 0", "kill $$", "exit 101", "kill -ABRT $$"].map(|script| {
            let mut command = Command::new("sh");
            command.args(["-c", script]).status().expect("sh runs")
        });
        assert_eq!(ended.map(stopped_cleanly), [true, true, false, false]);
    }
}
