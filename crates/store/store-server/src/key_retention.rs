//! The leader's task that limits the key history by age and by size.

use std::sync::Arc;
use std::time::Duration;

use lifecycle::Shutdown;
use store_mvcc::{Command, HistoryScope, Image, KeyPolicy, KeysOp, Proposal, TxnOp};
use store_raft::{Role, Store};
use tokio::time::{Instant, sleep};

use crate::compaction::{key_history_share, with_headroom};
use crate::write::key_policies::KeyPolicies;
use crate::write::quota::current_bytes;

const INTERVAL: Duration = Duration::from_millis(500);
/// Finding the expired versions takes a scan of the history.
const EXPIRY_INTERVAL: Duration = Duration::from_secs(60);
/// How long a history outlasts its policy, which a prune or a rollback may delete by mistake.
const GRACE_PERIOD: Duration = Duration::from_secs(24 * 3600);

pub(crate) async fn run(
    store: Store,
    policies: Arc<KeyPolicies>,
    quota: u64,
    mut shutdown: Shutdown,
) {
    let mut last_expiry = Instant::now();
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
            let (policies, now_ms) = (policies.clone(), host::wall_clock_ms());
            commit(&store, move |image| {
                let scopes = image.key_history().scopes().iter();
                scopes
                    .filter_map(|scope| expiry(image, &policies, scope, now_ms))
                    .collect()
            })
            .await;
        }
        while let Some(bytes) = store.check_image(|image| excess(image, quota))
            && commit(&store, move |image| {
                Vec::from_iter(image.key_history().plan_shrinking(bytes))
            })
            .await
        {
            tracing::info!(
                bytes,
                "dropped old versions of keys to stay within the quota"
            );
        }
    }
}

/// The bytes to free. It is more than necessary, so that this is rare.
fn excess(image: &Image, quota: u64) -> Option<u64> {
    let (bytes, budget) = (
        image.key_history_bytes(),
        key_history_share(with_headroom(quota).saturating_sub(current_bytes(image))),
    );
    (bytes > budget).then(|| bytes - with_headroom(budget))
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

/// Returns whether `plan` found operations, and they were applied.
async fn commit(store: &Store, plan: impl FnOnce(&Image) -> Vec<KeysOp> + Send + 'static) -> bool {
    let image = store.image();
    let config_guard = Some(image.config_revision());
    let ops = host::spawn_blocking(move || plan(&image))
        .await
        .unwrap_or_default();
    let has_ops = !ops.is_empty();
    for op in ops {
        let proposal = Proposal {
            keys: Some(Box::new(op)),
            config_guard,
            ..Proposal::internal(Command::Txn(TxnOp::default()))
        };
        if !store
            .propose(&proposal)
            .await
            .is_ok_and(|outcome| outcome.result.is_ok())
        {
            return false;
        }
    }
    has_ops
}
