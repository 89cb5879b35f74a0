//! The faults that a seed can draw, and how each begins and ends.

use std::time::Duration;

use anyhow::Context;
use rand::RngExt;
use rand::rngs::SmallRng;
use rand::seq::SliceRandom;
use store_api::etcdserverpb::MemberRemoveRequest;
use store_sim::{Flow, wait_for};
use tokio::task::JoinHandle;

use super::cluster::{Cluster, RECOVERY_TIMEOUT, client, pick};

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Kind {
    Kill,
    PowerLoss,
    Pause,
    /// Between the targets and the other servers. Clients reach all of them.
    Partition(Blocked),
    ResetConnections,
    DiskStall,
    SlowDisk(Duration),
    DiskFailure,
    Snapshot,
    MoveLeader,
    /// When the fault ends, the directory goes back to what it held at the beginning.
    Revert,
    /// The directory is lost, and the server joins under a new id.
    Replace,
    /// The spare server joins, and is removed again.
    Grow,
}

/// What a partition blocks, as seen from its targets.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Blocked {
    Everything,
    IncomingPackets,
    OutgoingPackets,
    IncomingCalls,
    OutgoingCalls,
    /// Only the path to the next server.
    OneLink,
}

#[derive(Debug)]
pub(super) struct Fault {
    pub(super) kind: Kind,
    /// Indexes of servers.
    pub(super) targets: Vec<usize>,
}

impl Kind {
    pub(super) fn draw(rng: &mut SmallRng) -> Self {
        use Blocked::*;
        match rng.random_range(0..24) {
            0..3 => Self::Kill,
            3..6 => Self::PowerLoss,
            6..8 => Self::Pause,
            8..12 => Self::Partition(pick(
                rng,
                [
                    Everything,
                    Everything,
                    IncomingPackets,
                    OutgoingPackets,
                    IncomingCalls,
                    OutgoingCalls,
                    OneLink,
                ],
            )),
            12..16 => Self::DiskStall,
            16..18 => Self::SlowDisk(Duration::from_millis(pick(rng, [200, 400, 800, 1_200]))),
            _ => pick(
                rng,
                [
                    Self::ResetConnections,
                    Self::DiskFailure,
                    Self::Snapshot,
                    Self::MoveLeader,
                    Self::Revert,
                    Self::Replace,
                    Self::Grow,
                ],
            ),
        }
    }

    /// Whether its targets may stop responding to the other servers.
    pub(super) fn disconnects(self) -> bool {
        matches!(
            self,
            Self::Kill
                | Self::PowerLoss
                | Self::Pause
                | Self::Partition(_)
                | Self::DiskFailure
                | Self::Revert
                | Self::Replace
        )
    }

    pub(super) fn delays_disk(self) -> bool {
        matches!(self, Self::DiskStall | Self::SlowDisk(_))
    }

    /// Whether it needs a healthy cluster, because two such faults could lose a majority's data.
    pub(super) fn changes_a_member(self) -> bool {
        matches!(self, Self::Revert | Self::Replace | Self::Grow)
    }
}

impl Fault {
    /// Aims at the leader, at all servers, or at some of them.
    pub(super) fn aim(kind: Kind, cluster: &Cluster, rng: &mut SmallRng) -> Self {
        let size = cluster.servers.len();
        let mut targets: Vec<_> = (0..size).collect();
        targets.shuffle(rng);
        if rng.random_bool(0.3) {
            targets.sort_by_key(|it| Some(*it) != cluster.leader());
        }
        targets.truncate(match kind {
            Kind::MoveLeader => 1,
            Kind::Partition(_) => pick(rng, [1, size / 2]),
            _ if kind.changes_a_member() => 1,
            _ if kind.delays_disk() => pick(rng, [1, size - 1, size, size]),
            _ => pick(rng, [1, 1, size / 2, size - 1, size]),
        });
        Self { kind, targets }
    }

    /// Returns the call that a transfer of the leadership makes. That fault ends only with its call.
    pub(super) async fn begin(&self, cluster: &Cluster) -> anyhow::Result<Option<JoinHandle<()>>> {
        tracing::info!(leader = ?cluster.leader(), "begin {self:?}");
        for &index in &self.targets {
            let server = &cluster.servers[index];
            let machine = &server.machine;
            match self.kind {
                Kind::Kill => server.kill(),
                Kind::PowerLoss => {
                    machine.cut_power();
                    server.kill();
                }
                Kind::Pause => machine.set_paused(true),
                Kind::Partition(blocked) => self.set_flow(cluster, index, blocked, Flow::Held),
                Kind::ResetConnections => store_sim::network().reset_connections(machine.ip()),
                Kind::DiskStall => machine.disk().set_stalled(true),
                Kind::SlowDisk(latency) => machine.disk().set_latency(latency),
                Kind::DiskFailure => machine.disk().set_failing(true),
                Kind::Snapshot => {
                    if let Some(store) = server.store() {
                        machine.spawn(async move { store.snapshot().await });
                    }
                }
                Kind::MoveLeader => return Ok(cluster.move_leader(index)),
                Kind::Revert => server.save_copy()?,
                Kind::Replace => {
                    server.wipe()?;
                    server.start().await?;
                }
                Kind::Grow => _ = cluster.spare.start().await?,
            }
        }
        Ok(None)
    }

    /// Ends the fault. The caller starts the servers that are down, and removes the spare.
    pub(super) fn end(&self, cluster: &Cluster) -> anyhow::Result<()> {
        tracing::info!("end {self:?}");
        for &index in &self.targets {
            let server = &cluster.servers[index];
            let disk = server.machine.disk();
            match self.kind {
                Kind::Pause => server.machine.set_paused(false),
                Kind::Partition(blocked) => self.set_flow(cluster, index, blocked, Flow::Free),
                Kind::DiskStall => disk.set_stalled(false),
                Kind::SlowDisk(_) => disk.set_latency(cluster.disk_latency),
                Kind::DiskFailure => {
                    // A node opens its store again once the disk works.
                    server.kill();
                    disk.set_failing(false);
                }
                Kind::Revert => server.revert()?,
                _ => {}
            }
        }
        Ok(())
    }

    fn set_flow(&self, cluster: &Cluster, index: usize, blocked: Blocked, flow: Flow) {
        let (network, size) = (store_sim::network(), cluster.servers.len());
        let own = cluster.servers[index].machine.ip();
        let all = cluster.servers.iter().chain([&cluster.spare]).enumerate();
        for (other, server) in all.filter(|(it, _)| !self.targets.contains(it)) {
            let ip = server.machine.ip();
            match blocked {
                Blocked::OneLink if other != (index + 1) % size => {}
                Blocked::Everything | Blocked::OneLink => {
                    network.set_flow(own, ip, flow);
                    network.set_flow(ip, own, flow);
                }
                Blocked::IncomingPackets => network.set_flow(ip, own, flow),
                Blocked::OutgoingPackets => network.set_flow(own, ip, flow),
                Blocked::IncomingCalls => network.change(ip, own, |link| link.requests = flow),
                Blocked::OutgoingCalls => network.change(own, ip, |link| link.requests = flow),
            }
        }
    }
}

/// Waits until the spare server votes, if it was started, and removes it as an operator would.
pub(super) async fn remove_spare(cluster: &Cluster) -> anyhow::Result<()> {
    let Some(id) = cluster.spare.store().map(|it| it.id()) else {
        return Ok(());
    };
    let votes = async || {
        cluster
            .stores()
            .all(|it| it.status().voters.iter().any(|it| it.id == id))
            .then_some(())
    };
    let joined = wait_for(RECOVERY_TIMEOUT, votes).await;
    joined.with_context(|| format!("a new server did not become a voter{}", cluster.describe()))?;
    let client = client(&cluster.servers);
    let is_removed = async || {
        // The members show whether it has worked.
        let _ = client.member_remove(MemberRemoveRequest { id: id.0 }).await;
        cluster
            .stores()
            .all(|it| it.status().member(id).is_none())
            .then_some(())
    };
    let removed = wait_for(RECOVERY_TIMEOUT, is_removed).await;
    removed.with_context(|| format!("a server could not be removed{}", cluster.describe()))?;
    Ok(cluster.spare.wipe()?)
}
