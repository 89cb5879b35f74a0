//! The machines of a liveness run: their faults, and what is known about their membership.

use std::collections::{BTreeMap, BTreeSet};
use std::net::SocketAddr;
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use anyhow::Context;
use parking_lot::Mutex;
use rustix::process::Signal;
use store_api::etcdserverpb::MemberListRequest;
use store_client::Client;
use tokio::task::JoinSet;
use tokio::time::{Instant, sleep, timeout};

use super::clients::{self, Background, PREFIX, PROXY_PORT, Record, Write};
use super::majority;
use super::sequence::{Action, Target};
use crate::builds::Builds;
use crate::cluster::setup::Setup;
use crate::cluster::{self, Cluster};
use crate::disk::{Condition, Library};
use crate::network::{Link, Network};

/// The three founders, the agent, one for each step of a sequence, and the target `next`.
const MACHINES: usize = 12;
pub(super) const AGENT: usize = 3;
/// The time within which each check must pass, and each command must end.
pub(super) const BOUND: Duration = Duration::from_secs(45);
const POLL_INTERVAL: Duration = Duration::from_millis(500);
/// A promotion is complete if a write succeeds this long after it was first seen.
const PROMOTION_TIME: Duration = Duration::from_secs(1);
/// Beyond the tolerance of certificates.
const CLOCK_JUMP_SECONDS: i64 = 3_600;

/// What is known about a server's membership. Only a `Voter` is certain to vote.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Membership {
    /// It was started when the log was committed up to this index.
    Joining(u64),
    Promoted(Instant),
    Voter,
    /// Its removal has an unknown outcome.
    Leaving,
}

pub(super) struct Mesh {
    pub(super) cluster: Cluster,
    /// By machine, and so by age.
    pub(super) servers: BTreeMap<usize, Membership>,
    /// The active faults of each machine.
    pub(super) faults: Vec<BTreeSet<Action>>,
    /// The servers that `keep` has named, and later all that are healed.
    pub(super) majority: Vec<usize>,
    /// A client of every address.
    pub(super) client: Client,
    pub(super) record: Arc<Mutex<Record>>,
    /// The writes that the backup must contain.
    pub(super) backed_up: Vec<Write>,
    pub(super) is_restored: bool,
    /// Watches of every address, and watches of one server each.
    pub(super) watches: Vec<Background>,
    pub(super) pinned_watches: Vec<Background>,
    /// The holder of a lock, and a contender.
    pub(super) locks: Vec<Background>,
    /// What was violated during the sequence.
    pub(super) violations: Vec<String>,
    pub(super) writer: JoinSet<()>,
    next_machine: usize,
}

/// Repeats `check` until it passes or [`BOUND`] is over.
pub(super) async fn eventually<T>(
    mut check: impl AsyncFnMut() -> anyhow::Result<T>,
) -> anyhow::Result<T> {
    let deadline = Instant::now() + BOUND;
    loop {
        match check().await {
            Err(_) if Instant::now() < deadline => sleep(POLL_INTERVAL).await,
            result => return result,
        }
    }
}

impl Mesh {
    /// Starts three servers, an agent and the clients, and saves a backup.
    pub(super) async fn found(
        builds: Builds,
        dir: &Path,
        changes_clocks: bool,
    ) -> anyhow::Result<Self> {
        let faketime = changes_clocks.then(|| cluster::faketime().context("install libfaketime"));
        let (network, disks) = (Network::new(MACHINES, 0)?, Library::build(dir)?);
        let mut cluster = Cluster::new(
            builds,
            network,
            MACHINES,
            dir,
            faketime.transpose()?,
            Some(&disks),
        )?;
        (cluster.setup, cluster.certificate_ttl) = (Setup::Join, Duration::from_secs(20));
        for node in &mut cluster.nodes {
            // The second `large-values` causes a snapshot.
            node.flags = Some(vec![
                "--public-metrics".into(),
                "--wal-segment-size=8MiB".into(),
            ]);
            node.disk.iter_mut().for_each(|disk| disk.has_model = false);
            node.set_clock(0)?;
        }
        cluster.nodes[AGENT].flags = Some(Vec::new());
        cluster.start(0)?;
        let mut mesh = Self {
            client: cluster.client(&[0])?,
            cluster,
            servers: BTreeMap::new(),
            faults: vec![BTreeSet::new(); MACHINES],
            majority: Vec::new(),
            record: Arc::default(),
            backed_up: Vec::new(),
            is_restored: false,
            watches: Vec::new(),
            pinned_watches: Vec::new(),
            locks: Vec::new(),
            violations: Vec::new(),
            writer: JoinSet::new(),
            next_machine: 1,
        };
        mesh.continue_from(0).await?;
        for server in [mesh.add().await?, mesh.add().await?] {
            mesh.wait_for_vote(server, BOUND).await?;
        }
        mesh.cluster.replace_token_with("--role=agent").await?;
        let agent = mesh.take_machine()?;
        mesh.cluster.start(agent)?;
        clients::configure(&mesh.client, "first").await?;
        eventually(async || clients::request(mesh.proxy()).await).await?;
        mesh.administer(&["snapshot", "key", "create", &mesh.path("recovery.key")])
            .await?;
        mesh.back_up().await?;
        mesh.start_clients().await?;
        Ok(mesh)
    }

    async fn start_clients(&mut self) -> anyhow::Result<()> {
        tokio::spawn(clients::keep_requesting(self.proxy(), self.record.clone()));
        for first in 0..AGENT {
            let watch = |name: &str, count: usize| {
                let endpoints = self.endpoints((0..MACHINES).cycle().skip(first).take(count));
                let arguments = ["watch", PREFIX, "--prefix", "--initial", &endpoints];
                Background::start(&self.cluster, format!("{name}-n{}", first + 1), &arguments)
            };
            let (roaming, pinned) = (watch("watch-from", MACHINES)?, watch("watch-only", 1)?);
            self.watches.push(roaming);
            self.pinned_watches.push(pinned);
        }
        let endpoints = self.endpoints(0..MACHINES);
        for (name, script) in [
            ("holder", "echo held; exec sleep 1d"),
            ("contender", "true"),
        ] {
            let arguments = ["lock", "lock", &endpoints, "--", "sh", "-c", script];
            self.locks.push(Background::start(
                &self.cluster,
                name.to_owned(),
                &arguments,
            )?);
            let holder = &self.locks[0];
            eventually(async || {
                holder
                    .output()?
                    .find("held")
                    .context("the lock is not held")
            })
            .await?;
        }
        Ok(())
    }

    /// Logs in to the mesh that consists of this running server, and starts the writer.
    pub(super) async fn continue_from(&mut self, server: usize) -> anyhow::Result<()> {
        self.servers = BTreeMap::from([(server, Membership::Voter)]);
        self.cluster.log_in(server).await?;
        self.client = self.cluster.client(&Vec::from_iter(0..MACHINES))?;
        self.writer.spawn(clients::keep_writing(
            self.client.clone(),
            self.record.clone(),
        ));
        Ok(())
    }

    pub(super) fn take_machine(&mut self) -> anyhow::Result<usize> {
        anyhow::ensure!(self.next_machine + 1 < MACHINES, "no machine is left");
        self.next_machine += 1;
        Ok(self.next_machine - 1)
    }

    /// Starts `skein join` on the next machine.
    pub(super) async fn add(&mut self) -> anyhow::Result<usize> {
        self.cluster.replace_token().await?;
        let mut committed = None;
        for server in self.working() {
            committed = committed.max(self.metric(server, "skein_raft_applied_index").await);
        }
        let committed = committed.context("no server reports its applied index")?;
        let server = self.take_machine()?;
        self.cluster.start(server)?;
        self.servers.insert(server, Membership::Joining(committed));
        Ok(server)
    }

    pub(super) async fn back_up(&mut self) -> anyhow::Result<()> {
        let (writes, new) = (self.record.lock().writes.clone(), self.path("backup.new"));
        self.administer(&["snapshot", "save", &new]).await?;
        self.backed_up = writes;
        Ok(std::fs::rename(new, self.path("backup"))?)
    }

    /// The command that restores the backup, without its destination.
    pub(super) async fn restore_with(&self, flags: &[&str]) -> anyhow::Result<String> {
        let (backup, key) = (self.path("backup"), self.path("recovery.key"));
        let restore = ["snapshot", "restore", &backup, "--recovery-key-file", &key];
        self.cluster
            .cli()
            .run(&[&restore, flags].concat(), BOUND)
            .await
    }

    /// Runs a command against the current servers.
    pub(super) async fn administer(&self, arguments: &[&str]) -> anyhow::Result<String> {
        let endpoints = self.endpoints(self.servers.keys().copied());
        self.cluster
            .cli()
            .run(&[arguments, &[&endpoints]].concat(), BOUND)
            .await
    }

    pub(super) fn endpoints(&self, machines: impl IntoIterator<Item = usize>) -> String {
        let addresses = machines
            .into_iter()
            .map(|it| self.cluster.nodes[it].client());
        format!("--endpoints={}", Vec::from_iter(addresses).join(","))
    }

    pub(super) fn names(&self, machines: &[usize]) -> String {
        Vec::from_iter(machines.iter().map(|it| self.name(*it))).join(", ")
    }

    pub(super) fn name(&self, machine: usize) -> &str {
        &self.cluster.nodes[machine].name
    }

    pub(super) fn path(&self, name: &str) -> String {
        self.cluster.dir.join(name).display().to_string()
    }

    pub(super) fn proxy(&self) -> SocketAddr {
        (self.cluster.nodes[AGENT].ip, PROXY_PORT).into()
    }

    async fn metric(&self, machine: usize, name: &str) -> Option<u64> {
        self.cluster
            .access
            .metric(self.cluster.nodes[machine].ip, name)
            .await
    }

    pub(super) fn is_disabled(&self, machine: usize) -> bool {
        Action::DISABLING
            .iter()
            .any(|fault| self.faults[machine].contains(fault))
    }

    fn working(&self) -> impl Iterator<Item = usize> {
        self.servers
            .keys()
            .copied()
            .filter(|it| !self.is_disabled(*it))
    }

    pub(super) async fn voters(
        &self,
        client: &Client,
        linearizable: bool,
    ) -> anyhow::Result<Vec<usize>> {
        let members = client
            .member_list(MemberListRequest { linearizable })
            .await?
            .members;
        let votes = |machine: &usize| {
            members
                .iter()
                .any(|it| !it.is_learner && it.name == self.name(*machine))
        };
        Ok((0..MACHINES).filter(votes).collect())
    }

    /// Lets time pass, while following the servers that join.
    pub(super) async fn wait(&mut self, time: Duration) {
        let deadline = Instant::now() + time;
        while Instant::now() < deadline {
            sleep(POLL_INTERVAL).await;
            for (server, membership) in self.servers.clone() {
                self.follow(server, membership).await;
            }
        }
    }

    async fn follow(&mut self, server: usize, membership: Membership) {
        let last_write = self.record.lock().writes.last().map(|write| write.sent_at);
        match membership {
            Membership::Joining(_)
                if !self.cluster.is_running(server) && self.cluster.is_enrolling(server) =>
            {
                self.servers.remove(&server);
            }
            Membership::Joining(committed) => {
                let voters = timeout(2 * POLL_INTERVAL, self.voters(&self.client, false)).await;
                if !matches!(voters, Ok(Ok(voters)) if voters.contains(&server)) {
                    return;
                }
                self.servers
                    .insert(server, Membership::Promoted(Instant::now()));
                let last = self.metric(server, "skein_raft_last_log_index").await;
                if let Some(last) = last.filter(|last| (1..committed).contains(last)) {
                    self.violations.push(format!(
                        "promotion: {} votes with {last} entries, but {committed} were committed before it started",
                        self.name(server)
                    ));
                }
            }
            Membership::Promoted(at) if last_write > Some(at + PROMOTION_TIME) => {
                self.servers.insert(server, Membership::Voter);
            }
            _ => {}
        }
    }

    pub(super) async fn wait_for_vote(
        &mut self,
        server: usize,
        limit: Duration,
    ) -> anyhow::Result<()> {
        let deadline = Instant::now() + limit;
        while self.servers.get(&server) != Some(&Membership::Voter) {
            anyhow::ensure!(
                Instant::now() < deadline,
                "{} is not a voter yet",
                self.name(server)
            );
            self.wait(POLL_INTERVAL).await;
        }
        Ok(())
    }

    /// The machines that `target` stands for now. A role that no server has falls to the oldest.
    pub(super) async fn resolve(&self, target: Target) -> Vec<usize> {
        let mut servers = self.servers.keys().copied();
        let found = match target {
            Target::All => return servers.collect(),
            Target::Others => return servers.filter(|it| !self.majority.contains(it)).collect(),
            Target::Agent => Some(AGENT),
            Target::Next => Some(self.next_machine),
            Target::First => servers.next(),
            Target::Second => servers.nth(1),
            Target::Third => servers.nth(2),
            Target::Newest => servers.next_back(),
            Target::Faulty => servers.find(|it| !self.faults[*it].is_empty()),
            Target::Leader => self
                .cluster
                .leader()
                .await
                .filter(|it| self.servers.contains_key(it)),
        };
        Vec::from_iter(found.or_else(|| self.servers.keys().next().copied()))
    }

    pub(super) async fn inject(&mut self, fault: Action, machine: usize) -> anyhow::Result<()> {
        self.faults[machine].insert(fault);
        match fault {
            Action::Kill => self.cluster.kill(machine),
            Action::Stop => self.cluster.stop(machine).await,
            _ => self.apply_faults(),
        }
    }

    /// Ends a machine's faults, and starts its node unless that runs.
    pub(super) fn heal(&mut self, machine: usize) -> anyhow::Result<()> {
        self.faults[machine].clear();
        self.start(machine)
    }

    pub(super) fn start(&mut self, machine: usize) -> anyhow::Result<()> {
        self.faults[machine]
            .retain(|it| !matches!(it, Action::Kill | Action::Stop | Action::Pause));
        if !self.cluster.is_running(machine) {
            self.cluster.kill(machine)?;
        }
        self.apply_faults()?;
        self.cluster.start(machine)
    }

    /// Makes the links, disks, clocks and processes match `faults`.
    pub(super) fn apply_faults(&mut self) -> anyhow::Result<()> {
        let mut by_host = BTreeMap::new();
        for (machine, faults) in self.faults.iter().enumerate() {
            let (is_running, has) = (self.cluster.is_running(machine), |it| faults.contains(&it));
            let node = &self.cluster.nodes[machine];
            let condition = match (has(Action::HangDisk), has(Action::FailDisk)) {
                (true, _) => Condition::Hung,
                (_, true) => Condition::Failing,
                _ => Condition::Working,
            };
            node.disk
                .iter()
                .try_for_each(|disk| disk.set_condition(condition))?;
            let jumps = i64::from(has(Action::ClockAhead)) - i64::from(has(Action::ClockBack));
            node.set_clock(jumps * CLOCK_JUMP_SECONDS)?;
            if is_running {
                node.signal(if has(Action::Pause) {
                    Signal::STOP
                } else {
                    Signal::CONT
                })?;
            }
            by_host.insert(node.host, faults);
        }
        self.cluster.network.change(|from, to, link| {
            // The clients' links have no faults.
            let ends = by_host.get(&from).zip(by_host.get(&to));
            let has = |fault| ends.is_some_and(|(a, b)| a.contains(&fault) || b.contains(&fault));
            *link = Link {
                cut: has(Action::Isolate),
                bits_per_second: has(Action::ThinLink).then_some(6_000_000),
                packet_bytes_max: has(Action::SmallPackets).then_some(1_200),
                ..Link::default()
            };
        });
        Ok(())
    }

    /// Completes the majority with the newest servers.
    pub(super) async fn choose_majority(&mut self) {
        self.wait(POLL_INTERVAL).await;
        let mut servers: Vec<usize> = self.servers.keys().rev().copied().collect();
        servers.sort_by_key(|server| !self.majority.contains(server));
        let is_certain = |server| self.servers[&server] == Membership::Voter;
        self.majority = majority::choose(&servers, is_certain).to_vec();
    }

    pub(super) fn heal_majority(&mut self) -> anyhow::Result<()> {
        let mut machines = self.majority.clone().into_iter().chain([AGENT]);
        machines.try_for_each(|machine| self.heal(machine))
    }
}
