//! The leader's task that limits the key history by age and by size.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use lifecycle::Shutdown;
use model::ConfigRevision;
use store_mvcc::{
    Command, HistoryScope, Image, KeyPolicy, KeysOp, Proposal, Shrinking, TxnOp, printable,
};
use store_raft::{Role, Store};
use tokio::sync::broadcast;
use tokio::time::{Instant, sleep};

use crate::compaction::{key_history_share, with_headroom};
use crate::write::key_policies::KeyPolicies;
use crate::write::quota::current_bytes;

const INTERVAL: Duration = Duration::from_millis(500);
/// Finding the expired versions takes a scan of the history.
const EXPIRY_INTERVAL: Duration = Duration::from_secs(60);
/// How long a history outlasts its policy, which a prune or a rollback may delete by mistake.
const GRACE_PERIOD: Duration = Duration::from_secs(24 * 3600);
/// The quota divided by this is never dropped for space, even if the store is full.
const FLOOR_DIVISOR: u64 = 32;
/// A prefix that keeps losing versions is reported this often.
const REPORT_INTERVAL: Duration = Duration::from_secs(600);
/// After this many prefixes in one interval, a report names only the policy's prefix.
const REPORTED_PARTS_MAX: usize = 16;
/// The reports that wait for a receiver. Older ones are lost.
pub(crate) const LOSSES_MAX: usize = 256;

pub(crate) async fn run(
    store: Store,
    policies: Arc<KeyPolicies>,
    quota: u64,
    losses: broadcast::Sender<Bytes>,
    mut shutdown: Shutdown,
) {
    let (mut last_expiry, mut reported) = (Instant::now(), Reported::default());
    loop {
        tokio::select! {
            biased;
            () = shutdown.requested() => return,
            () = sleep(INTERVAL) => {}
        }
        if store.check_image(|image| image.key_history().scopes().is_empty())
            || store.status().role != Role::Leader
        {
            continue;
        }
        if last_expiry.elapsed() >= EXPIRY_INTERVAL {
            last_expiry = Instant::now();
            expire(&store, policies.clone()).await;
        }
        while let Some(excess) = store.check_image(|image| Excess::of(image, quota))
            && let Some(step) = shrink(&store, excess.target).await
        {
            tracing::info!(
                bytes = excess.bytes,
                prefix = printable(&step.prefix),
                "dropped old versions of keys to stay within the quota"
            );
            if let Some(prefix) = reported.admit(step, Instant::now()) {
                // Only a node has a receiver.
                let _ = losses.send(prefix);
            }
        }
    }
}

/// How far the key history must shrink. It is more than necessary, so that this is rare.
struct Excess {
    bytes: u64,
    target: u64,
}

impl Excess {
    fn of(image: &Image, quota: u64) -> Option<Self> {
        let share = key_history_share(with_headroom(quota).saturating_sub(current_bytes(image)));
        let (size, floor) = (image.key_history_bytes(), quota / FLOOR_DIVISOR);
        let target = with_headroom(share).max(floor);
        (size > share.max(floor + floor / 16)).then(|| Self {
            bytes: size - target,
            target,
        })
    }
}

/// When each prefix's loss was last reported.
#[derive(Default)]
struct Reported(BTreeMap<Bytes, Instant>);

impl Reported {
    /// The prefix to report for `step`, unless it was reported recently.
    fn admit(&mut self, step: Shrinking, now: Instant) -> Option<Bytes> {
        self.0.retain(|_, at| now - *at < REPORT_INTERVAL);
        let is_named = self.0.len() < REPORTED_PARTS_MAX || self.0.contains_key(&step.prefix);
        let prefix = if is_named {
            step.prefix
        } else {
            step.policy_prefix
        };
        let is_new = !self.0.contains_key(&prefix);
        self.0.entry(prefix.clone()).or_insert(now);
        is_new.then_some(prefix)
    }
}

/// Returns the step that was applied, if any.
async fn shrink(store: &Store, target: u64) -> Option<Shrinking> {
    let image = store.image();
    let guard = image.config_revision();
    let plan = move || (image.key_history()).plan_shrinking(target, image.cluster_version());
    let step = host::spawn_blocking(plan).await.ok()??;
    commit(store, step.op.clone(), guard).await.then_some(step)
}

/// Drops the versions that are too old, and the scopes of deleted policies.
async fn expire(store: &Store, policies: Arc<KeyPolicies>) {
    let (image, now_ms) = (store.image(), host::wall_clock_ms());
    let guard = image.config_revision();
    let ops = host::spawn_blocking(move || {
        let scopes = image.key_history().scopes().iter();
        Vec::from_iter(scopes.filter_map(|scope| expiry(&image, &policies, scope, now_ms)))
    });
    for op in ops.await.unwrap_or_default() {
        if !commit(store, op, guard).await {
            return;
        }
    }
}

fn expiry(
    image: &Image,
    policies: &KeyPolicies,
    scope: &HistoryScope,
    now_ms: u64,
) -> Option<KeysOp> {
    let ago = |age: Duration| now_ms.checked_sub(age.as_millis().try_into().ok()?);
    if scope.retired_at_ms > ago(GRACE_PERIOD) {
        return None;
    }
    let history = image.key_history();
    history.plan_drop(scope).or_else(|| {
        let policy = KeyPolicy::for_history(image.key_policies(), &scope.prefix)?;
        history.plan_expiry(scope, ago(policies.rules(image, policy).max_age?)?)
    })
}

/// Returns whether `op` was applied.
async fn commit(store: &Store, op: KeysOp, guard: ConfigRevision) -> bool {
    let proposal = Proposal {
        keys: Some(Box::new(op)),
        config_guard: Some(guard),
        ..Proposal::internal(Command::Txn(TxnOp::default()))
    };
    let outcome = store.propose(&proposal).await;
    outcome.is_ok_and(|outcome| outcome.result.is_ok())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_loss_is_reported_once_in_an_interval_and_hides_no_other_policy() {
        let (mut reported, start) = (Reported::default(), Instant::now());
        let mut admit = |policy: &'static str, part: usize, now| {
            let step = Shrinking {
                op: KeysOp::DropScope(Bytes::new()),
                policy_prefix: policy.into(),
                prefix: format!("{policy}{part}/").into(),
            };
            reported.admit(step, now)
        };
        let all = Vec::from_iter((0..2_000).filter_map(|step| admit("a/", step / 2, start)));
        assert_eq!(all[..2], ["a/0/", "a/1/"]);
        assert_eq!(all[REPORTED_PARTS_MAX..], ["a/"]);
        assert_eq!(admit("b/", 0, start).unwrap(), "b/");
        assert_eq!(admit("a/", 0, start + REPORT_INTERVAL / 2), None);
        assert_eq!(admit("a/", 0, start + REPORT_INTERVAL).unwrap(), "a/0/");
    }
}
