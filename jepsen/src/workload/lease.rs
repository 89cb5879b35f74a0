//! The lease workload: keys must live as long as their lease.
//!
//! Each client grants a lease, renews it for a while, and observes when its key disappears. Late
//! expiry is checked only at the end, when no lease is renewed any more.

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

/// The mean time between reads of a key.
const POLL_INTERVAL_MS: u64 = 150;
/// How long abandoned leases may remain after healing: the longest TTL, an election, and a margin.
const EXPIRY_TIMEOUT: Duration = Duration::from_secs(20);

/// A lease operation. Its output is the lease id.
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

/// The history and leases of one client.
struct ClientResult {
    process: Process<LeaseOp, i64>,
    leases: Vec<LeaseRecord>,
}

pub(super) async fn run(context: TestContext) -> anyhow::Result<WorkloadResult> {
    let processes = context.processes(Workload::Lease, 2 * context.nodes.len())?;
    let tasks = processes
        .into_iter()
        .map(|process| run_client(process, context.clone()));
    let results = join_all(tasks).await?;
    context.healed().await;
    let (mut calls, mut leases) = (Vec::new(), Vec::new());
    for result in results {
        leases.extend(result.leases);
        calls.extend(result.process.into_calls());
    }
    let granted_ids = calls.iter().filter_map(|call| match call.completion {
        Completion::Ok { output, .. } => Some(output),
        _ => None,
    });
    let left = wait_for_expiry(&context, &granted_ids.collect()).await;
    Ok(WorkloadResult::new(
        "lease",
        calls,
        leases,
        move |_, leases, _| {
            lease::check_leases(leases)?;
            match left {
                Err(error) => Err(Anomaly::undecided(&format!(
                    "failed to list the remaining leases: {error:#}"
                ))),
                Ok(left) if left.is_empty() => Ok(()),
                Ok(left) => Err(Anomaly {
                    summary: format!(
                        "leases or their keys remain {EXPIRY_TIMEOUT:?} after healing"
                    ),
                    evidence: left,
                }),
            }
        },
    ))
}

/// Waits for this workload's leases and keys to expire, and returns those that remain.
async fn wait_for_expiry(
    context: &TestContext,
    granted_ids: &HashSet<i64>,
) -> anyhow::Result<Vec<String>> {
    let store = context.store(&context.nodes)?;
    let deadline = context.clock.now() + EXPIRY_TIMEOUT;
    loop {
        match remaining(store.client(), granted_ids).await {
            Ok(left) if left.is_empty() || context.clock.now() > deadline => return Ok(left),
            Err(error) if context.clock.now() > deadline => return Err(error.into()),
            _ => sleep(Duration::from_millis(POLL_INTERVAL_MS)).await,
        }
    }
}

async fn remaining(
    client: &Client,
    granted_ids: &HashSet<i64>,
) -> Result<Vec<String>, ClientError> {
    let leases = client.lease_leases().await?.leases.into_iter();
    let leases = leases.filter(|lease| granted_ids.contains(&lease.id));
    let leases = leases.map(|lease| format!("lease {}", lease.id));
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

async fn run_client(mut process: Process<LeaseOp, i64>, context: TestContext) -> ClientResult {
    let mut leases = Vec::new();
    // Read through a different node than the one that renews.
    let other = (process.client as usize + 1) % context.nodes.len();
    let reader = context.store(&context.nodes[other..=other]);
    let reader = reader.unwrap_or_else(|_| process.store.clone());
    while context.is_running() {
        if let Some(lease) = run_lease(&mut process, &context, &reader).await {
            leases.push(lease);
        }
        process.pause(POLL_INTERVAL_MS).await;
    }
    ClientResult { process, leases }
}

/// Returns a lease's TTL, its number of renewals, and whether it is then revoked. All are drawn up
/// front, so that outcomes do not affect later operations.
fn random_plan(rng: &mut SmallRng) -> (i64, u32, bool) {
    let (ttl, renewals) = (rng.random_range(2..6), rng.random_range(0..6));
    (ttl, renewals, rng.random_bool(0.2))
}

/// Runs one lease from grant to expiry. Returns `None` if its key was never written.
async fn run_lease(
    process: &mut Process<LeaseOp, i64>,
    context: &TestContext,
    reader: &RecordingClient,
) -> Option<LeaseRecord> {
    let key = format!("{ROOT}lease/{}", process.unique_value());
    let (ttl, mut renewals, revokes) = random_plan(&mut process.rng);
    let invoked = context.clock.now();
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
    let mut next = context.clock.now() + lease.ttl / 3;
    // After the last renewal, poll until the key is gone.
    while lease.seen_missing.is_none() && (context.is_running() || renewals > 0) {
        if renewals > 0 && context.clock.now() >= next {
            renewals -= 1;
            let invoked = context.clock.now();
            let renewed = process.store.client().lease_keep_alive(output.id).await;
            let renewed = process.store.completion(renewed);
            next = context.clock.now() + lease.ttl / 3;
            if matches!(renewed, Completion::Ok { .. }) {
                lease.renewed.push(invoked);
            }
            process.record(invoked, LeaseOp::Renew, renewed.map(|_| output.id));
        } else if renewals == 0 && revokes && lease.revoked.is_none() {
            let invoked = context.clock.now();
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
    async fn a_failed_grant_does_not_change_later_operations() -> anyhow::Result<()> {
        let context = TestContext::unreachable();
        let mut process = context.processes(Workload::Lease, 1)?.remove(0);
        let mut rng = context.rng(Workload::Lease, 0);
        let reader = process.store.clone();
        assert!(run_lease(&mut process, &context, &reader).await.is_none());
        random_plan(&mut rng);
        assert_eq!(random_plan(&mut process.rng), random_plan(&mut rng));
        Ok(())
    }
}
