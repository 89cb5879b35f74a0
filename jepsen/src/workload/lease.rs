//! Keys that live as long as their lease.
//!
//! Owns the keepers: each grants a lease, keeps it for a while, and then looks when its key goes.
//! Never judges that a lease lives too long, but at the end, when nobody keeps any.

use std::collections::HashSet;
use std::time::Duration;

use rand::RngExt;
use rand::rngs::SmallRng;
use store_api::etcdserverpb::{LeaseGrantRequest, PutRequest, RangeRequest};
use store_client::{Client, ClientError, prefix_end};
use tokio::time::sleep;

use super::{Process, TestContext, Workload, join_all};
use crate::checker::Anomaly;
use crate::checker::lease::{self, LeaseRecord};
use crate::client::{ROOT, RecordingClient};
use crate::edn::Edn;
use crate::history::Completion;
use crate::verdict::WorkloadResult;

/// Between two looks at a key.
const POLL_INTERVAL_MS: u64 = 150;
/// How long leases that nobody keeps may stay once all is well: the longest time to live, the time
/// that passes while a leader is found, and some patience.
const EXPIRY_TIMEOUT: Duration = Duration::from_secs(20);

/// What is asked of the store; it answers with the lease.
#[derive(Debug, Clone, Copy)]
enum LeaseOp {
    Grant,
    Renew,
    Revoke,
}

impl Edn<i64> for LeaseOp {
    fn name(&self) -> &'static str {
        match self {
            Self::Grant => "grant",
            Self::Renew => "renew",
            Self::Revoke => "revoke",
        }
    }

    fn value(&self, lease: Option<&i64>) -> String {
        lease.map_or_else(|| "nil".to_owned(), i64::to_string)
    }
}

/// What one keeper leaves.
struct ClientResult {
    process: Process<LeaseOp, i64>,
    leases: Vec<LeaseRecord>,
}

pub(super) async fn run(world: TestContext) -> anyhow::Result<WorkloadResult> {
    let processes = world.processes(Workload::Lease, 2 * world.nodes.len())?;
    let tasks = processes
        .into_iter()
        .map(|item| run_client(item, world.clone()));
    let results = join_all(tasks).await?;
    world.healed().await;
    let (mut calls, mut leases) = (Vec::new(), Vec::new());
    for item in results {
        leases.extend(item.leases);
        calls.extend(item.process.into_calls());
    }
    let ours = calls.iter().filter_map(|call| match call.completion {
        Completion::Ok { output, .. } => Some(output),
        _ => None,
    });
    let left = wait_for_expiry(&world, &ours.collect()).await;
    Ok(WorkloadResult::new(
        "lease",
        calls,
        leases,
        move |_, leases, _| {
            lease::check_leases(leases)?;
            match left {
                Err(error) => Err(Anomaly::undecided(&format!(
                    "nobody could tell which leases are left: {error:#}"
                ))),
                Ok(left) if left.is_empty() => Ok(()),
                Ok(left) => Err(Anomaly {
                    summary: format!(
                        "leases or their keys are there {EXPIRY_TIMEOUT:?} after all was well"
                    ),
                    evidence: left,
                }),
            }
        },
    ))
}

/// What does not go, of our leases and of the keys that were bound to any.
async fn wait_for_expiry(world: &TestContext, ours: &HashSet<i64>) -> anyhow::Result<Vec<String>> {
    let store = world.store(&world.nodes)?;
    let deadline = world.clock.now() + EXPIRY_TIMEOUT;
    loop {
        match remaining(store.client(), ours).await {
            Ok(left) if left.is_empty() || world.clock.now() > deadline => return Ok(left),
            Err(error) if world.clock.now() > deadline => return Err(error.into()),
            _ => sleep(Duration::from_millis(POLL_INTERVAL_MS)).await,
        }
    }
}

async fn remaining(client: &Client, ours: &HashSet<i64>) -> Result<Vec<String>, ClientError> {
    let leases = client.lease_leases().await?.leases.into_iter();
    let leases = leases.filter(|item| ours.contains(&item.id));
    let leases = leases.map(|item| format!("lease {}", item.id));
    let prefix = format!("{ROOT}lease/");
    let request = RangeRequest {
        range_end: prefix_end(prefix.as_bytes()),
        key: prefix.into(),
        keys_only: true,
        ..RangeRequest::default()
    };
    let rows = client.range(request).await?.kvs.into_iter();
    let keys = rows.map(|row| String::from_utf8_lossy(&row.key).into_owned());
    Ok(leases.chain(keys).collect())
}

async fn run_client(mut process: Process<LeaseOp, i64>, world: TestContext) -> ClientResult {
    let mut leases = Vec::new();
    // Who looks asks another node than who keeps.
    let other = (process.client as usize + 1) % world.nodes.len();
    let reader = world.store(&world.nodes[other..=other]);
    let reader = reader.unwrap_or_else(|_| process.store.clone());
    while world.is_running() {
        if let Some(lease) = run_lease(&mut process, &world, &reader).await {
            leases.push(lease);
        }
        process.pause(POLL_INTERVAL_MS).await;
    }
    ClientResult { process, leases }
}

/// How long a lease lives without its keeper, how often that renews it, and whether it is revoked then. All
/// dice at once: what becomes of a call must not change what is asked after it.
fn random_plan(rng: &mut SmallRng) -> (i64, u32, bool) {
    let (ttl, renewals) = (rng.random_range(2..6), rng.random_range(0..6));
    (ttl, renewals, rng.random_bool(0.2))
}

/// The life of one lease; nothing if it never had a key.
async fn run_lease(
    process: &mut Process<LeaseOp, i64>,
    world: &TestContext,
    reader: &RecordingClient,
) -> Option<LeaseRecord> {
    let key = format!("{ROOT}lease/{}", process.unique_value());
    let (ttl, mut renewals, revokes) = random_plan(&mut process.rng);
    let invoked = world.clock.now();
    let request = LeaseGrantRequest { ttl, id: 0 };
    let granted = process.store.client().lease_grant(request).await;
    let granted = process.store.completion(granted);
    process.record(
        invoked,
        LeaseOp::Grant,
        granted.clone().map(|lease| lease.id),
    );
    let Completion::Ok { output, .. } = granted else {
        return None;
    };
    let mut lease = LeaseRecord {
        id: output.id,
        renewed: vec![invoked],
        ttl: Duration::from_secs(output.ttl.try_into().ok()?),
        seen_missing: None,
        revoked: None,
    };
    let request = PutRequest {
        key: key.clone().into(),
        lease: output.id,
        ..PutRequest::default()
    };
    let Completion::Ok { .. } = process.store.put(request).await else {
        return None;
    };
    let mut next = world.clock.now() + lease.ttl / 3;
    // Once nobody keeps it, it is looked at until it is gone.
    while lease.seen_missing.is_none() && (world.is_running() || renewals > 0) {
        if renewals > 0 && world.clock.now() >= next {
            renewals -= 1;
            let invoked = world.clock.now();
            let renewed = process.store.client().lease_keep_alive(output.id).await;
            let renewed = process.store.completion(renewed);
            next = world.clock.now() + lease.ttl / 3;
            if matches!(renewed, Completion::Ok { .. }) {
                lease.renewed.push(invoked);
            }
            process.record(invoked, LeaseOp::Renew, renewed.map(|_| output.id));
        } else if renewals == 0 && revokes && lease.revoked.is_none() {
            let invoked = world.clock.now();
            lease.revoked = Some(invoked);
            let revoked = process.store.client().lease_revoke(output.id).await;
            let revoked = process.store.completion(revoked);
            process.record(invoked, LeaseOp::Revoke, revoked.map(|_| output.id));
        }
        let request = RangeRequest {
            key: key.clone().into(),
            ..RangeRequest::default()
        };
        if let Completion::Ok { at, output } = reader.range(request).await
            && output.kvs.is_empty()
        {
            lease.seen_missing = Some(at);
        }
        process.pause(POLL_INTERVAL_MS).await;
    }
    Some(lease)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn a_lease_that_is_refused_changes_none_of_the_next() -> anyhow::Result<()> {
        let world = TestContext::unreachable();
        let mut process = world.processes(Workload::Lease, 1)?.remove(0);
        let mut rng = world.rng(Workload::Lease, 0);
        let reader = process.store.clone();
        assert!(run_lease(&mut process, &world, &reader).await.is_none());
        random_plan(&mut rng);
        assert_eq!(random_plan(&mut process.rng), random_plan(&mut rng));
        Ok(())
    }
}
