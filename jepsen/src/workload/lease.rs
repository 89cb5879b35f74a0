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

use super::{Process, Workload, World, together};
use crate::checker::Violation;
use crate::checker::lease::{self, Leased};
use crate::client::{ROOT, Store};
use crate::edn::Edn;
use crate::history::End;
use crate::verdict::Finished;

/// Between two looks at a key.
const LOOK_EVERY_MS: u64 = 150;
/// How long leases that nobody keeps may stay once all is well: the longest time to live, the time
/// that passes while a leader is found, and some patience.
const GONE_WITHIN: Duration = Duration::from_secs(20);

/// What is asked of the store; it answers with the lease.
#[derive(Debug, Clone, Copy)]
enum Asked {
    Grant,
    Renew,
    Revoke,
}

impl Edn<i64> for Asked {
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
struct Kept {
    process: Process<Asked, i64>,
    leases: Vec<Leased>,
}

pub(super) async fn run(world: World) -> anyhow::Result<Finished> {
    let processes = world.processes(Workload::Lease, 2 * world.nodes.len())?;
    let tasks = processes.into_iter().map(|one| keep(one, world.clone()));
    let kept = together(tasks).await?;
    world.healed().await;
    let (mut calls, mut leases) = (Vec::new(), Vec::new());
    for one in kept {
        leases.extend(one.leases);
        calls.extend(one.process.into_calls());
    }
    let ours = calls.iter().filter_map(|call| match call.end {
        End::Done { output, .. } => Some(output),
        _ => None,
    });
    let left = left(&world, &ours.collect()).await;
    Ok(Finished::new(
        "lease",
        calls,
        leases,
        move |_, leases, _| {
            lease::check_leases(leases)?;
            match left {
                Err(fault) => Err(Violation::undecided(&format!(
                    "nobody could tell which leases are left: {fault:#}"
                ))),
                Ok(left) if left.is_empty() => Ok(()),
                Ok(left) => Err(Violation {
                    what: format!(
                        "leases or their keys are there {GONE_WITHIN:?} after all was well"
                    ),
                    evidence: left,
                }),
            }
        },
    ))
}

/// What does not go, of our leases and of the keys that were bound to any.
async fn left(world: &World, ours: &HashSet<i64>) -> anyhow::Result<Vec<String>> {
    let store = world.store(&world.nodes)?;
    let deadline = world.clock.now() + GONE_WITHIN;
    loop {
        match there(store.client(), ours).await {
            Ok(left) if left.is_empty() || world.clock.now() > deadline => return Ok(left),
            Err(fault) if world.clock.now() > deadline => return Err(fault.into()),
            _ => sleep(Duration::from_millis(LOOK_EVERY_MS)).await,
        }
    }
}

async fn there(client: &Client, ours: &HashSet<i64>) -> Result<Vec<String>, ClientError> {
    let leases = client.lease_leases().await?.leases.into_iter();
    let leases = leases.filter(|one| ours.contains(&one.id));
    let leases = leases.map(|one| format!("lease {}", one.id));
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

async fn keep(mut process: Process<Asked, i64>, world: World) -> Kept {
    let mut leases = Vec::new();
    // Who looks asks another node than who keeps.
    let other = (process.client as usize + 1) % world.nodes.len();
    let looking = world.store(&world.nodes[other..=other]);
    let looking = looking.unwrap_or_else(|_| process.store.clone());
    while world.is_open() {
        if let Some(lease) = one(&mut process, &world, &looking).await {
            leases.push(lease);
        }
        process.pause(LOOK_EVERY_MS).await;
    }
    Kept { process, leases }
}

/// How long a lease lives without its keeper, how often that renews it, and whether it is revoked then. All
/// dice at once: what becomes of a call must not change what is asked after it.
fn draw(rng: &mut SmallRng) -> (i64, u32, bool) {
    let (ttl, renewals) = (rng.random_range(2..6), rng.random_range(0..6));
    (ttl, renewals, rng.random_bool(0.2))
}

/// The life of one lease; nothing if it never had a key.
async fn one(process: &mut Process<Asked, i64>, world: &World, looking: &Store) -> Option<Leased> {
    let key = format!("{ROOT}lease/{}", process.fresh());
    let (ttl, mut renewals, revokes) = draw(&mut process.rng);
    let invoked = world.clock.now();
    let request = LeaseGrantRequest { ttl, id: 0 };
    let granted = process.store.client().lease_grant(request).await;
    let granted = process.store.end(granted);
    process.note(invoked, Asked::Grant, granted.clone().map(|lease| lease.id));
    let End::Done { output, .. } = granted else {
        return None;
    };
    let mut lease = Leased {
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
    let End::Done { .. } = process.store.put(request).await else {
        return None;
    };
    let mut next = world.clock.now() + lease.ttl / 3;
    // Once nobody keeps it, it is looked at until it is gone.
    while lease.seen_missing.is_none() && (world.is_open() || renewals > 0) {
        if renewals > 0 && world.clock.now() >= next {
            renewals -= 1;
            let invoked = world.clock.now();
            let renewed = process.store.client().lease_keep_alive(output.id).await;
            let renewed = process.store.end(renewed);
            next = world.clock.now() + lease.ttl / 3;
            if matches!(renewed, End::Done { .. }) {
                lease.renewed.push(invoked);
            }
            process.note(invoked, Asked::Renew, renewed.map(|_| output.id));
        } else if renewals == 0 && revokes && lease.revoked.is_none() {
            let invoked = world.clock.now();
            lease.revoked = Some(invoked);
            let revoked = process.store.client().lease_revoke(output.id).await;
            let revoked = process.store.end(revoked);
            process.note(invoked, Asked::Revoke, revoked.map(|_| output.id));
        }
        let request = RangeRequest {
            key: key.clone().into(),
            ..RangeRequest::default()
        };
        if let End::Done { at, output } = looking.range(request).await
            && output.kvs.is_empty()
        {
            lease.seen_missing = Some(at);
        }
        process.pause(LOOK_EVERY_MS).await;
    }
    Some(lease)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn a_lease_that_is_refused_changes_none_of_the_next() -> anyhow::Result<()> {
        let world = World::of_nobody();
        let mut process = world.processes(Workload::Lease, 1)?.remove(0);
        let mut dice = world.dice(Workload::Lease, 0);
        let looking = process.store.clone();
        assert!(one(&mut process, &world, &looking).await.is_none());
        draw(&mut dice);
        assert_eq!(draw(&mut process.rng), draw(&mut dice));
        Ok(())
    }
}
