//! One to three overlapping faults, with the checks of liveness and of needless harm.

use std::time::Duration;

use anyhow::{Context, ensure};
use rand::RngExt;
use rand::rngs::SmallRng;
use tokio::time::sleep;

use super::cluster::{Cluster, RECOVERY_TIMEOUT, client, pick, write};
use super::fault::{Fault, Kind, remove_spare};
use super::lease_holder::LeaseHolder;

/// Begins faults, holds them for a while, and ends them. Returns whether it has waited for the cluster
/// to settle, which is the next episode's `is_settled`.
pub(super) async fn run(
    cluster: &Cluster,
    holder: &LeaseHolder,
    kinds: Vec<Kind>,
    is_settled: bool,
    rng: &mut SmallRng,
) -> anyhow::Result<bool> {
    let (leader, term) = (cluster.leader().filter(|_| is_settled), cluster.term());
    holder.restart_timing();
    let mut episode = Episode {
        cluster,
        faults: Vec::new(),
    };
    let mut transfers = Vec::new();
    for kind in kinds {
        let fault = Fault::aim(kind, cluster, rng);
        transfers.extend(fault.begin(cluster).await?);
        episode.faults.push(fault);
        let millis = match kind {
            Kind::DiskStall | Kind::Revert => 2_000..8_000,
            _ => 0..pick(rng, [300, 2_000, 5_000]),
        };
        sleep(Duration::from_millis(rng.random_range(millis))).await;
    }
    if is_settled && rng.random() {
        episode.check_liveness().await?;
    }
    episode.end().await?;
    // Otherwise their elections would be blamed on the next episode. A kill cancels the call.
    for transfer in transfers {
        drop(transfer.await);
    }
    let is_harmless = leader.is_some_and(|leader| episode.spares(leader));
    if !is_harmless && !episode.has(Kind::changes_a_member) && rng.random_bool(0.3) {
        return Ok(false);
    }
    let faults = &episode.faults;
    cluster
        .settle()
        .await
        .with_context(|| format!("after {faults:?}"))?;
    if is_harmless {
        ensure!(
            cluster.term() == term,
            "a needless election, with {faults:?} and the leader {leader:?}"
        );
        for index in episode.unaffected(Kind::disconnects) {
            holder
                .check_responses(index)
                .with_context(|| format!("with {faults:?}"))?;
        }
    }
    Ok(true)
}

pub(super) fn draw_kinds(is_settled: bool, rng: &mut SmallRng) -> Vec<Kind> {
    let (mut kinds, count) = (Vec::new(), pick(rng, [1, 1, 2, 2, 3]));
    // A revert is like a lost disk: together with another fault, it may lose acknowledged writes.
    while kinds.len() < count && kinds != [Kind::Revert] {
        let kind = Kind::draw(rng);
        if !kind.changes_a_member() || (is_settled && kinds.is_empty()) {
            kinds.push(kind);
        }
    }
    // A crash loses the most while writes wait for a disk.
    if kinds == [Kind::DiskStall] && rng.random() {
        kinds.push(pick(rng, [Kind::Kill, Kind::PowerLoss]));
    }
    kinds
}

struct Episode<'a> {
    cluster: &'a Cluster,
    faults: Vec<Fault>,
}

impl Episode<'_> {
    fn has(&self, is_selected: impl Fn(Kind) -> bool) -> bool {
        self.faults.iter().any(|fault| is_selected(fault.kind))
    }

    /// The servers that none of the selected faults is aimed at.
    fn unaffected(&self, is_selected: impl Fn(Kind) -> bool) -> Vec<usize> {
        let is_hit = |index: &usize| {
            self.faults
                .iter()
                .any(|it| is_selected(it.kind) && it.targets.contains(index))
        };
        (0..self.cluster.servers.len())
            .filter(|it| !is_hit(it))
            .collect()
    }

    /// A joining server has no fault of its own, so it only adds to a majority.
    fn is_majority(&self, servers: &[usize]) -> bool {
        servers.len() > self.cluster.servers.len() / 2
    }

    /// Whether the leader could reach a majority throughout, with a disk no worse than theirs.
    fn spares(&self, leader: usize) -> bool {
        let connected = self.unaffected(Kind::disconnects);
        let has_worse_disk = |it: &Fault| {
            let is_shared = it.targets.len() == self.cluster.servers.len();
            it.kind.delays_disk() && it.targets.contains(&leader) && !is_shared
        };
        connected.contains(&leader)
            && self.is_majority(&connected)
            && !self.faults.iter().any(has_worse_disk)
            && !self.has(|kind| kind == Kind::MoveLeader)
    }

    /// A majority that is left alone must accept a write while the faults last, even on slow disks.
    async fn check_liveness(&self) -> anyhow::Result<()> {
        let working = self.unaffected(|kind| kind.disconnects() || kind == Kind::DiskStall);
        if self.is_majority(&working) {
            let client = client(working.iter().map(|index| &self.cluster.servers[*index]));
            let written = write(&client, "alive", RECOVERY_TIMEOUT).await;
            ensure!(
                written.is_some(),
                "a majority accepts no write, with {:?}{}",
                self.faults,
                self.cluster.describe()
            );
        }
        Ok(())
    }

    async fn end(&self) -> anyhow::Result<()> {
        for fault in &self.faults {
            fault.end(self.cluster)?;
        }
        for server in &self.cluster.servers {
            server.start().await?;
        }
        remove_spare(self.cluster).await
    }
}
