//! A long-running client that keeps renewing one lease through every server, and ones that renew once.

use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context, ensure};
use parking_lot::Mutex;
use rand::rngs::SmallRng;
use rand::{RngExt, SeedableRng};
use store_api::etcdserverpb::LeaseGrantRequest;
use store_client::Client;
use store_mvcc::Image;
use tokio::task::JoinSet;
use tokio::time::{Instant, sleep, timeout};

use super::cluster::{Cluster, client};

const TTL: Duration = Duration::from_secs(5);
/// Up to this TTL, every renewal must promise all of it.
const SHORT_TTL_SECONDS_MAX: u64 = 60;
pub(super) const TTL_SECONDS_MAX: u64 = 600;
const RETRY_DELAY: Duration = Duration::from_millis(500);

pub(super) struct LeaseHolder {
    id: i64,
    /// For each server.
    responses: Vec<Arc<Mutex<Responses>>>,
    _renewals: JoinSet<()>,
}

struct Responses {
    last: Instant,
    longest_gap: Duration,
}

impl Responses {
    fn new() -> Self {
        Self {
            last: Instant::now(),
            longest_gap: Duration::ZERO,
        }
    }

    fn gap(&self) -> Duration {
        self.longest_gap.max(self.last.elapsed())
    }
}

/// A lease that was renewed once.
pub(super) struct Renewal {
    id: i64,
    sent: Instant,
    /// How long the lease must last from then on.
    ttl: Duration,
}

impl Renewal {
    /// Renews another lease in each second until `end`. A third of them are long.
    pub(super) fn each_second(end: Duration, client: &Client, seed: u64) -> JoinSet<Option<Self>> {
        let mut rng = SmallRng::seed_from_u64(!seed);
        let renewal = |delay| {
            let seconds = if rng.random_ratio(1, 3) {
                rng.random_range(SHORT_TTL_SECONDS_MAX + 1..=TTL_SECONDS_MAX)
            } else {
                SHORT_TTL_SECONDS_MAX
            };
            Self::after(Duration::from_secs(delay), seconds, client.clone())
        };
        (2..end.as_secs()).map(renewal).collect()
    }

    /// Grants a lease, and renews it after `delay`. Returns `None` if a fault prevents that.
    async fn after(delay: Duration, seconds: u64, client: Client) -> Option<Self> {
        let request = LeaseGrantRequest {
            ttl: seconds.cast_signed(),
            id: 0,
        };
        let id = client.lease_grant(request).await.ok()?.id;
        sleep(delay).await;
        let sent = Instant::now();
        let promised = client.lease_keep_alive(id).await.ok()?;
        let ttl = if seconds <= SHORT_TTL_SECONDS_MAX {
            Duration::from_secs(seconds)
        } else {
            promised
        };
        Some(Self { id, sent, ttl })
    }

    /// Checks that it will last for its TTL. Lease time runs no faster than the clock, so this need
    /// not wait for the expiry.
    pub(super) fn check(&self, image: &Image) -> anyhow::Result<()> {
        let left = image
            .lease(self.id)
            .map_or(0, |it| it.remaining_ms(image.meta().lease_clock_ms));
        let (age, left) = (self.sent.elapsed(), Duration::from_millis(left));
        ensure!(
            age + left >= self.ttl,
            "a lease that was renewed {age:?} ago has only {left:?} of {:?} left",
            self.ttl
        );
        Ok(())
    }
}

impl LeaseHolder {
    pub(super) async fn start(cluster: &Cluster) -> anyhow::Result<Self> {
        let request = LeaseGrantRequest {
            ttl: TTL.as_secs().try_into()?,
            id: 0,
        };
        let id = client(&cluster.servers).lease_grant(request).await?.id;
        let (mut responses, mut renewals) = (Vec::new(), JoinSet::new());
        for server in &cluster.servers {
            let shared = Arc::new(Mutex::new(Responses::new()));
            renewals.spawn(renew(client([server]), id, shared.clone()));
            responses.push(shared);
        }
        Ok(Self {
            id,
            responses,
            _renewals: renewals,
        })
    }

    pub(super) fn restart_timing(&self) {
        for responses in &self.responses {
            *responses.lock() = Responses::new();
        }
    }

    /// etcd's clients give up a lease, and its locks, after a TTL without a response.
    pub(super) fn check_responses(&self, server: usize) -> anyhow::Result<()> {
        let gap = self.responses[server].lock().gap();
        ensure!(
            gap < TTL,
            "a client lost its lease: server {server} renewed nothing for {gap:?}"
        );
        Ok(())
    }

    /// Whatever the faults, lease time passes only under a leader, and this client reaches each one.
    pub(super) async fn check_lease(self, cluster: &Cluster) -> anyhow::Result<()> {
        let renewed = client(&cluster.servers).lease_keep_alive(self.id).await;
        renewed
            .map(drop)
            .context("a client that kept renewing lost its lease")
    }
}

async fn renew(client: Client, id: i64, responses: Arc<Mutex<Responses>>) {
    loop {
        if let Ok(Ok(_)) = timeout(TTL / 2, client.lease_keep_alive(id)).await {
            let longest_gap = responses.lock().gap();
            *responses.lock() = Responses {
                longest_gap,
                ..Responses::new()
            };
            sleep(TTL / 3).await;
        } else {
            sleep(RETRY_DELAY).await;
        }
    }
}
