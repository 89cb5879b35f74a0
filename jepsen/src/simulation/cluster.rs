//! The simulated servers together, and the checks that look inside them.

use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context, ensure};
use model::MeshId;
use rand::RngExt;
use rand::rngs::SmallRng;
use store_api::etcdserverpb::PutRequest;
use store_client::{Client, ClientOptions};
use store_raft::{RaftStatus, Store};
use store_server::Limits;
use store_sim::{CLIENT_PORT, wait_for};
use tokio::task::JoinHandle;

use super::server::{Mesh, Server};

/// How long a majority that is left alone may take to work again, in virtual time.
pub(super) const RECOVERY_TIMEOUT: Duration = Duration::from_secs(30);
/// A deadline that outlasts every fault.
pub(super) const LONG_DEADLINE: Duration = Duration::from_secs(120);

pub(super) struct Cluster {
    pub(super) servers: Vec<Server>,
    /// A member only while a fault adds it.
    pub(super) spare: Server,
    /// How long a sync takes without a fault.
    pub(super) disk_latency: Duration,
}

pub(super) fn pick<T: Copy, const N: usize>(rng: &mut SmallRng, choices: [T; N]) -> T {
    choices[rng.random_range(0..N)]
}

/// A client of these servers.
pub(super) fn client<'a>(servers: impl IntoIterator<Item = &'a Server>) -> Client {
    let endpoints = servers
        .into_iter()
        .map(|it| it.machine.address(CLIENT_PORT).to_string());
    Client::new(endpoints, ClientOptions::default()).expect("the addresses are valid")
}

/// Writes `key` until that succeeds, for at most `limit`. Returns the revision.
pub(super) async fn write(client: &Client, key: &str, limit: Duration) -> Option<i64> {
    let request = PutRequest {
        key: key.to_owned().into(),
        ..PutRequest::default()
    };
    wait_for(limit, async || {
        Some(client.put(request.clone()).await.ok()?.header?.revision)
    })
    .await
}

impl Cluster {
    /// Draws the size and the hardware of a cluster, and bootstraps it.
    pub(super) async fn form(rng: &mut SmallRng, limits: Limits) -> anyhow::Result<Self> {
        let (size, snapshot_entries) = (pick(rng, [3, 3, 3, 3, 5]), pick(rng, [20, 60, 10_000]));
        let [latency, jitter, disk_latency] = [[0, 0, 5, 40], [0, 0, 5, 30], [0, 2, 10, 40]]
            .map(|it| Duration::from_millis(pick(rng, it)));
        tracing::info!(size, snapshot_entries, ?latency, ?jitter, ?disk_latency);
        let mesh = Arc::new(Mesh {
            snapshot_entries,
            limits,
            running: Default::default(),
        });
        let cluster = Self {
            servers: (1..=size)
                .map(|number| Server::new(number, &mesh))
                .collect(),
            spare: Server::new(size + 1, &mesh),
            disk_latency,
        };
        let mut members = Vec::new();
        for server in &cluster.servers {
            members.extend(server.start().await?);
            server.machine.disk().set_latency(disk_latency);
            for other in &cluster.servers {
                store_sim::network().change(server.machine.ip(), other.machine.ip(), |link| {
                    (link.latency, link.jitter) = (latency, jitter)
                });
            }
        }
        let first = cluster.stores().next().context("no server runs")?;
        first.initialize(members, MeshId(1)).await?;
        let has_version = async || first.image().meta().version;
        wait_for(RECOVERY_TIMEOUT, has_version)
            .await
            .context("the cluster did not form")?;
        cluster.settle().await?;
        Ok(cluster)
    }

    pub(super) fn stores(&self) -> impl Iterator<Item = Store> {
        self.servers.iter().filter_map(Server::store)
    }

    /// The index of the server that leads the newest term with a quorum.
    pub(super) fn leader(&self) -> Option<usize> {
        store_sim::find_leader(self.servers.iter().map(Server::store))
    }

    pub(super) fn term(&self) -> u64 {
        self.stores().map(|it| it.status().term).max().unwrap_or(0)
    }

    /// Asks the leader to hand over, and returns that call without waiting. The leader may refuse.
    pub(super) fn move_leader(&self, to: usize) -> Option<JoinHandle<()>> {
        let from = &self.servers[self.leader()?];
        let (store, to) = (from.store()?, self.servers[to].store()?.id());
        let call = async move { drop(store.transfer_leadership(Some(to)).await) };
        Some(from.machine.spawn(call))
    }

    /// Whether the servers are exactly the voters, and all of them report a healthy cluster.
    pub(super) fn is_healthy(&self) -> bool {
        let is_healthy = |status: RaftStatus| {
            status.is_progressing()
                && status.unhealthy.is_empty()
                && !status.joint
                && status.is_member()
                && (status.voters.len(), status.learners.len()) == (self.servers.len(), 0)
        };
        self.servers
            .iter()
            .all(|it| it.store().is_some_and(|store| is_healthy(store.status())))
    }

    /// Waits until the cluster is healthy, and has served a write through one leader since.
    pub(super) async fn settle(&self) -> anyhow::Result<()> {
        let client = client(&self.servers);
        let is_settled = async || {
            let term = self.is_healthy().then(|| self.term())?;
            let revision = write(&client, "settled", RECOVERY_TIMEOUT).await?;
            let is_applied = async || {
                self.stores()
                    .all(|it| it.image().revision() >= revision)
                    .then_some(())
            };
            wait_for(RECOVERY_TIMEOUT, is_applied).await?;
            (self.is_healthy() && self.term() == term).then_some(())
        };
        let settled = wait_for(RECOVERY_TIMEOUT, is_settled).await;
        settled.with_context(|| format!("the cluster did not recover{}", self.describe()))
    }

    /// Checks that all servers hold the same data once they have applied the same entries.
    pub(super) async fn compare_states(&self) -> anyhow::Result<()> {
        let first = self.stores().next().context("no server runs")?;
        let agree = async || {
            self.stores()
                .all(|it| it.applied() == first.applied())
                .then_some(())
        };
        let agreed = wait_for(RECOVERY_TIMEOUT, agree).await;
        agreed
            .with_context(|| format!("the servers stay at different entries{}", self.describe()))?;
        let expected = first.image();
        for image in self.stores().map(|it| it.image()) {
            ensure!(
                image.revision() == expected.revision()
                    && image.key_values().eq(expected.key_values())
                    && image.leases().eq(expected.leases()),
                "two servers hold different data at entry {}",
                first.applied()
            );
        }
        Ok(())
    }

    /// A line for each running server.
    pub(super) fn describe(&self) -> String {
        let line = |server: &Server| {
            let RaftStatus {
                id,
                role,
                term,
                last_log,
                applied,
                unhealthy,
                fatal,
                ..
            } = server.store()?.status();
            let (ip, fatal) = (server.machine.ip(), fatal.unwrap_or_default());
            Some(format!(
                "\n    {ip} {id}: {role:?} in term {term}, applied {applied} of {last_log}, unhealthy {:?} {fatal}",
                unhealthy.values()
            ))
        };
        self.servers
            .iter()
            .chain([&self.spare])
            .filter_map(line)
            .collect()
    }
}
