//! Copies etcd's leases. No watch reports them, so they are read once, at the cut-over.

use std::collections::{BTreeMap, BTreeSet};

use futures_util::{StreamExt, stream};
use store_api::importpb::step::Action;
use store_api::importpb::{Lease, Leases};

use super::error::ImportError;
use super::progress::Progress;
use super::source::Source;
use super::target::Target;

/// etcd needs one call for each lease.
const CALLS_IN_FLIGHT_MAX: usize = 64;
const LEASES_PER_STEP: usize = 20_000;

/// Replaces the copy's leases with etcd's and verifies them. `in_use` are those that its keys have.
pub(super) async fn copy(
    source: &Source,
    target: &Target,
    in_use: &BTreeSet<i64>,
    progress: &Progress,
) -> Result<(), ImportError> {
    let mut leases = read(source, progress).await?;
    for &id in in_use {
        // It has ended in etcd since the keys were read, so they must not outlive the cut-over.
        leases.entry(id).or_insert(Lease {
            id,
            ttl: 1,
            remaining: 1,
        });
    }
    let staged = target.leases().await?.into_iter().map(|lease| lease.id);
    let stale: Vec<_> = staged.filter(|id| !leases.contains_key(id)).collect();
    remove(target, &stale).await?;
    let list: Vec<_> = leases.values().copied().collect();
    for chunk in list.chunks(LEASES_PER_STEP) {
        let step = Leases {
            leases: chunk.to_vec(),
            removed: Vec::new(),
        };
        target.write(Action::Leases(step)).await?;
    }
    let copied = target.leases().await?;
    let is_same = |copy: &Lease| leases.get(&copy.id).is_some_and(|it| it.ttl == copy.ttl);
    if copied.len() != leases.len() || !copied.iter().all(is_same) {
        return Err(ImportError::failed("the copy's leases differ from etcd's"));
    }
    Ok(())
}

/// Removes leases from the copy.
pub(super) async fn remove(target: &Target, ids: &[i64]) -> Result<(), ImportError> {
    for chunk in ids.chunks(LEASES_PER_STEP) {
        let step = Leases {
            leases: Vec::new(),
            removed: chunk.to_vec(),
        };
        target.write(Action::Leases(step)).await?;
    }
    Ok(())
}

async fn read(source: &Source, progress: &Progress) -> Result<BTreeMap<i64, Lease>, ImportError> {
    let listed = source.call(async |client| client.lease_leases().await);
    let listed = listed.await?.leases;
    let mut responses = stream::iter(&listed)
        .map(|lease| source.lease(lease.id))
        .buffer_unordered(CALLS_IN_FLIGHT_MAX);
    let mut leases = BTreeMap::new();
    while let Some(response) = responses.next().await {
        leases.extend(response?.map(|lease| (lease.id, lease)));
        if leases.len() % CALLS_IN_FLIGHT_MAX == 0 {
            progress.status(format!("read {} of {} leases", leases.len(), listed.len()));
        }
    }
    Ok(leases)
}
