//! The leader's task that limits the key history by age and by size.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use lifecycle::Shutdown;
use model::{ConfigRevision, Version};
use store_mvcc::{
    Command, HistoryScope, Image, KeyHistory, KeyPolicy, KeysOp, Proposal, Shrinking, TxnOp,
    printable,
};
use store_raft::{Role, Store};
use tokio::sync::broadcast;
use tokio::time::{Instant, sleep};

use crate::compaction::{key_history_share, with_headroom};
use crate::write::key_policies::KeyPolicies;
use crate::write::quota::current_bytes;

const INTERVAL: Duration = Duration::from_millis(500);
/// Finding the expired versions takes a scan of their scope.
const EXPIRY_INTERVAL: Duration = Duration::from_secs(60);
/// How long a history outlasts its policy, which a prune or a rollback may delete by mistake.
const GRACE_PERIOD: Duration = Duration::from_secs(24 * 3600);
/// The quota divided by this is never dropped for space, even if the store is full. It is also
/// the most that the initial policy keeps.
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
    let (mut oldest, mut initial) = (OldestChanges::default(), InitialPolicy::default());
    let mut report = |step: Shrinking, bytes: u64| {
        tracing::info!(
            bytes,
            prefix = printable(&step.prefix),
            "dropped old versions of keys to stay within the quota"
        );
        if let Some(prefix) = reported.admit(step, Instant::now()) {
            // Only a node has a receiver.
            let _ = losses.send(prefix);
        }
    };
    loop {
        tokio::select! {
            biased;
            () = shutdown.requested() => return,
            () = sleep(INTERVAL) => {}
        }
        let is_idle = |image: &Image| {
            image.key_history().scopes().is_empty() || image.cluster_version() < Version::FLOOR
        };
        if store.check_image(is_idle) {
            continue;
        }
        initial.follow(&store, &policies).await;
        if store.status().role != Role::Leader {
            continue;
        }
        if last_expiry.elapsed() >= EXPIRY_INTERVAL {
            (last_expiry, initial.scan_above) = (Instant::now(), 0);
            oldest = expire(&store, policies.clone(), oldest).await;
        }
        initial.drop_if_unused(&store).await;
        while let Some((step, bytes)) = initial.shrink(&store, quota / FLOOR_DIVISOR).await {
            report(step, bytes);
        }
        while let Some(excess) = store.check_image(|image| Excess::of(image, quota))
            && let Some(step) = shrink(&store, excess.target).await
        {
            report(step, excess.bytes);
        }
    }
}

/// The policy for all keys that a new mesh starts with. No user has asked for its history, which
/// therefore must not take much memory.
#[derive(Default)]
struct InitialPolicy {
    seen: ConfigRevision,
    /// Whether it is the policy of the empty prefix, or was the last one.
    applies: bool,
    /// The size of the whole history up to which this policy's part is taken to be small enough.
    scan_above: u64,
}

impl InitialPolicy {
    async fn follow(&mut self, store: &Store, policies: &Arc<KeyPolicies>) {
        if store.check_image(Image::config_revision) == self.seen {
            return;
        }
        let (image, policies) = (store.image(), Arc::clone(policies));
        self.seen = image.config_revision();
        if let Some(policy) = KeyPolicy::for_history(image.key_policies(), b"").cloned() {
            let rules = host::spawn_blocking(move || policies.rules(&image, &policy)).await;
            self.applies = rules.is_ok_and(|it| it.is_initial);
        }
    }

    /// A deleted policy records changes until its grace period ends. This one stops at once if it
    /// has nothing to lose, as before an import or the first start of Kubernetes.
    async fn drop_if_unused(&self, store: &Store) {
        let op = store.check_image(|image| {
            let history = image.key_history();
            let is_unused = self.applies && image.key_history_bytes() == 0;
            history.plan_drop(history.scope_of(b"").filter(|_| is_unused)?)
        });
        if let Some(op) = op {
            commit(store, op, self.seen).await;
        }
    }

    /// Returns the step that was applied, if any, and the excess before it.
    async fn shrink(&mut self, store: &Store, share: u64) -> Option<(Shrinking, u64)> {
        let (limit, total) = (
            with_headroom(share),
            store.check_image(Image::key_history_bytes),
        );
        if !self.applies || total <= limit.max(self.scan_above) {
            return None;
        }
        let (image, all) = (store.image(), Bytes::new());
        let plan = host::spawn_blocking(move || {
            let size = image.key_history().bytes_of(&all);
            // A step scans many keys, so it makes space for many writes.
            let excess = size.saturating_sub(share / 4 * 3);
            let step = (size > limit).then(|| image.key_history().plan_shrinking_by(&all, excess));
            (size, step.flatten().map(|step| (step, excess)))
        });
        let (size, step) = plan.await.ok()?;
        let Some((step, excess)) = step else {
            self.scan_above = total + share.saturating_sub(size);
            return None;
        };
        self.scan_above = 0;
        let is_applied = commit(store, step.op.clone(), self.seen).await;
        is_applied.then_some((step, excess))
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
    let plan = move || image.key_history().plan_shrinking(target);
    let step = host::spawn_blocking(plan).await.ok()??;
    commit(store, step.op.clone(), guard).await.then_some(step)
}

/// For each scope, a time before which none of its versions was replaced. The scope is not scanned
/// until that is `max_age` ago.
#[derive(Default)]
struct OldestChanges {
    term: u64,
    /// By prefix. 0 if unknown.
    times_ms: BTreeMap<Bytes, u64>,
}

impl OldestChanges {
    /// Accounts for all that has happened since the last call.
    fn update(&mut self, term: u64, scopes: &[HistoryScope], now_ms: u64) {
        let prefixes = || scopes.iter().map(|scope| &scope.prefix);
        // Another leader has another clock, and a scope that ends leaves its keys to the outer one.
        if self.term != term || !self.times_ms.keys().eq(prefixes()) {
            self.term = term;
            self.times_ms = prefixes().map(|prefix| (prefix.clone(), 0)).collect();
        }
        for time_ms in self.times_ms.values_mut() {
            *time_ms = unseen_since(now_ms).min(*time_ms);
        }
    }

    /// [`KeyHistory::plan_expiry`], without the scan if nothing can have been replaced by `cutoff_ms`.
    fn plan_expiry(
        &mut self,
        history: &KeyHistory,
        scope: &HistoryScope,
        cutoff_ms: u64,
        now_ms: u64,
    ) -> Option<KeysOp> {
        let oldest_ms = self.times_ms.get_mut(&scope.prefix)?;
        if *oldest_ms > cutoff_ms {
            return None;
        }
        let op = history.plan_expiry(scope, cutoff_ms);
        if op.is_none() {
            let times = history.replaced_at(scope).map(|moment| moment.time_ms);
            *oldest_ms = times.fold(unseen_since(now_ms), u64::min);
        }
        op
    }
}

/// The earliest time of a change that is in flight, or that was made after the last check although the
/// clock has been set back. Checks are a little more than one interval apart.
fn unseen_since(now_ms: u64) -> u64 {
    now_ms.saturating_sub(2 * EXPIRY_INTERVAL.as_secs() * 1000)
}

/// Drops the versions that are too old, and the scopes of deleted policies.
async fn expire(
    store: &Store,
    policies: Arc<KeyPolicies>,
    mut oldest: OldestChanges,
) -> OldestChanges {
    let (term, image, now_ms) = (store.status().term, store.image(), host::wall_clock_ms());
    let guard = image.config_revision();
    let planned = host::spawn_blocking(move || {
        let scopes = image.key_history().scopes();
        oldest.update(term, scopes, now_ms);
        let plan = |scope| expiry(&image, &policies, scope, &mut oldest, now_ms);
        (Vec::from_iter(scopes.iter().filter_map(plan)), oldest)
    });
    let (ops, oldest) = planned.await.unwrap_or_default();
    for op in ops {
        if !commit(store, op, guard).await {
            break;
        }
    }
    oldest
}

fn expiry(
    image: &Image,
    policies: &KeyPolicies,
    scope: &HistoryScope,
    oldest: &mut OldestChanges,
    now_ms: u64,
) -> Option<KeysOp> {
    let ago = |age: Duration| now_ms.checked_sub(age.as_millis().try_into().ok()?);
    if scope.retired_at_ms > ago(GRACE_PERIOD) {
        return None;
    }
    let history = image.key_history();
    history.plan_drop(scope).or_else(|| {
        let policy = KeyPolicy::for_history(image.key_policies(), &scope.prefix)?;
        let cutoff_ms = ago(policies.rules(image, policy).max_age?)?;
        oldest.plan_expiry(history, scope, cutoff_ms, now_ms)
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
    use model::KEY_POLICY_PREFIX;
    use store_mvcc::{Machine, PutOp, SetVersionOp};

    use super::*;

    const HOUR_MS: u64 = 3_600_000;

    /// A history with these policies, in which `a/key` was replaced at this hour.
    fn history(prefixes: &[&str], hour: u64) -> KeyHistory {
        let mut machine = Machine::new();
        machine.set_time(hour * HOUR_MS);
        let mut apply = |command| {
            let proposal = Proposal {
                config_guard: Some(machine.image().config_revision()),
                ..Proposal::internal(command)
            };
            machine.apply(&proposal).result.unwrap();
        };
        apply(Command::SetClusterVersion(SetVersionOp {
            version: Version::CURRENT,
            downgrade: false,
        }));
        for (index, prefix) in prefixes.iter().enumerate() {
            let policy = format!(r#"{{"prefix":"{prefix}","history":{{"versions":5}}}}"#);
            let key = format!("{KEY_POLICY_PREFIX}p{index}");
            apply(Command::Put(PutOp::new(key, policy)));
        }
        apply(Command::Put(PutOp::new("a/key", "1")));
        machine.image().key_history().clone()
    }

    /// Whether a check at this hour expires anything in the first scope.
    fn expires(
        oldest: &mut OldestChanges,
        term: u64,
        history: &KeyHistory,
        hour: u64,
        max_age_hours: u64,
    ) -> bool {
        let (now_ms, scopes) = (hour * HOUR_MS, history.scopes());
        oldest.update(term, scopes, now_ms);
        let cutoff_ms = now_ms - max_age_hours * HOUR_MS;
        let op = oldest.plan_expiry(history, &scopes[0], cutoff_ms, now_ms);
        op.is_some()
    }

    #[test]
    fn a_scope_is_scanned_again_only_when_its_oldest_change_is_due() {
        let (oldest, recent) = (&mut OldestChanges::default(), history(&["a/"], 100));
        assert!(!expires(oldest, 1, &recent, 101, 10));
        // Only a scan would find this change.
        assert!(!expires(oldest, 1, &history(&["a/"], 1), 109, 10));
        assert!(expires(oldest, 1, &recent, 109, 9), "a shorter max_age");
        // The first proposal may have failed.
        for _ in 0..2 {
            assert!(expires(oldest, 1, &recent, 110, 10));
        }
    }

    #[test]
    fn a_new_term_the_end_of_an_inner_scope_or_an_earlier_clock_causes_a_scan() {
        let (old, recent) = (history(&["a/"], 50), history(&["a/"], 100));
        let oldest = &mut OldestChanges::default();
        assert!(!expires(oldest, 1, &recent, 101, 10));
        assert!(expires(oldest, 2, &old, 101, 10));

        assert!(!expires(oldest, 3, &history(&["a/", "a/k"], 50), 101, 10));
        assert!(expires(oldest, 3, &old, 101, 10));

        assert!(!expires(oldest, 4, &recent, 101, 10));
        assert!(!expires(oldest, 4, &old, 50, 10));
        assert!(expires(oldest, 4, &old, 60, 10));
    }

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
