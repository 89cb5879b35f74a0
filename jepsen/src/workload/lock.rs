//! The lock workload: mutual exclusion, by the holders' own clocks, and fencing tokens.
//!
//! A client holds a lock from the response until it starts to unlock, but no longer than its lease
//! is guaranteed. Some clients retry on another node with the same lease, as etcd's clients do.
//! Others run `skein lock` on the same locks.

mod command;

use std::time::Duration;

use rand::RngExt;
use store_api::etcdserverpb::{LeaseGrantRequest, RangeRequest};
use store_api::v3lockpb::lock_client::LockClient;
use store_api::v3lockpb::{LockRequest, LockResponse, UnlockRequest};
use store_client::ClientError;
use tokio::time::{interval, sleep};

use super::{Process, TestContext, Workload, join_all};
use crate::checker::lease::{self, LockHold};
use crate::client::{ROOT, RecordingClient};
use crate::edn::Edn;
use crate::history::Completion;
use crate::verdict::WorkloadResult;

const LOCKS: u32 = 2;
/// The TTL of a holder's lease: short, so that a fault outlasts it.
const TTL_SECONDS: i64 = 3;
const PAUSE_MS: u64 = 100;
/// The mean hold time, which often spans a renewal.
const HOLD_MS: u64 = 400;
const RENEW_INTERVAL: Duration = Duration::from_millis(700);
/// The hold time after acquiring a lock through a second node: long enough for the first node to
/// resume and clean up the abandoned call.
const HOLD_AFTER_FAILOVER: Duration = Duration::from_secs(5);

/// A lock operation, with the lock's number.
#[derive(Debug, Clone, Copy)]
enum Input {
    Acquire(u32),
    Release(u32),
}

/// Jepsen's `mutex`, with several locks.
impl Edn<()> for Input {
    fn name(&self) -> &'static str {
        match self {
            Self::Acquire(_) => "acquire",
            Self::Release(_) => "release",
        }
    }

    fn value(&self, _: Option<&()>) -> String {
        let (Self::Acquire(lock) | Self::Release(lock)) = self;
        format!("[{lock} nil]")
    }
}

/// A lease, and until when it is guaranteed to be valid.
struct Lease {
    id: i64,
    valid_until: Duration,
    /// The client for renewals.
    client: RecordingClient,
}

impl Lease {
    async fn renew(&mut self, context: &TestContext) {
        let invoked = context.clock.now();
        let renewed = self.client.client().lease_keep_alive(self.id).await;
        if let Ok(ttl) = renewed {
            self.valid_until = invoked + ttl;
        }
    }
}

pub(super) async fn run(context: TestContext) -> anyhow::Result<WorkloadResult> {
    // A simulation has no program to run.
    let has_program = !context.cli.program.as_os_str().is_empty();
    let commands = if has_program { command::CLIENTS } else { 0 };
    let processes =
        context.processes(Workload::Lock, commands as usize + 2 * context.nodes.len())?;
    let tasks = processes.into_iter().map(|process| {
        let context = context.clone();
        async move {
            if process.client < commands {
                command::run_client(process, context).await
            } else {
                run_client(process, context).await
            }
        }
    });
    let (mut calls, mut held) = (Vec::new(), Vec::new());
    for (process, own) in join_all(tasks).await? {
        calls.extend(process.into_calls());
        held.extend(own);
    }
    Ok(WorkloadResult::new("lock", calls, held, |_, held, _| {
        lease::check_locks(held)
    }))
}

async fn run_client(
    mut process: Process<Input, ()>,
    context: TestContext,
) -> (Process<Input, ()>, Vec<LockHold>) {
    let mut held = Vec::new();
    let next = (process.client as usize + 1) % context.nodes.len();
    let next = context.store(&context.nodes[next..=next]);
    let next = next.unwrap_or_else(|_| process.store.clone());
    while context.is_running() {
        // Draw everything up front, so that outcomes do not affect later operations.
        let lock = process.rng.random_range(0..LOCKS);
        let holds = Duration::from_millis(process.rng.random_range(0..2 * HOLD_MS));
        let second = process.rng.random_bool(0.5).then_some(&next);
        let invoked = context.clock.now();
        let request = LeaseGrantRequest {
            ttl: TTL_SECONDS,
            id: 0,
        };
        if let Ok(granted) = process.store.client().lease_grant(request).await {
            let ttl = Duration::from_secs(granted.ttl.unsigned_abs());
            let mut lease = Lease {
                id: granted.id,
                valid_until: invoked + ttl,
                // The lease must survive while the first node does not respond.
                client: second.unwrap_or(&process.store).clone(),
            };
            held.extend(hold(&mut process, &context, lock, holds, second, &mut lease).await);
            // If this fails, the lease expires and releases the lock.
            let _ = lease.client.client().lease_revoke(lease.id).await;
        }
        process.pause(PAUSE_MS).await;
    }
    (process, held)
}

/// Acquires a lock, holds it, and releases it. Falls back to the `second` node if there is one.
async fn hold(
    process: &mut Process<Input, ()>,
    context: &TestContext,
    lock: u32,
    mut holds: Duration,
    second: Option<&RecordingClient>,
    lease: &mut Lease,
) -> Option<LockHold> {
    let mut store = process.store.clone();
    let mut locked = wait(process, context, &store, lock, lease).await;
    if let Some(second) = second
        && !matches!(locked, Completion::Ok { .. })
    {
        (store, holds) = (second.clone(), HOLD_AFTER_FAILOVER);
        locked = wait(process, context, &store, lock, lease).await;
    }
    let Completion::Ok { at: from, output } = locked else {
        return None;
    };
    let token = token(&store, &output).await;
    let ends = from + holds;
    while context.clock.now() < ends {
        sleep((ends - from).min(RENEW_INTERVAL)).await;
        lease.renew(context).await;
    }
    let invoked = context.clock.now();
    let until = invoked.min(lease.valid_until);
    let unlocked = store.completion(release(&store, output).await);
    process.record(invoked, Input::Release(lock), unlocked);
    // If the response arrived after the lease expired, the lock was never held.
    (from < until).then_some(LockHold {
        lock,
        from,
        until,
        token,
    })
}

/// Requests a lock from one node, renewing the lease while waiting.
async fn wait(
    process: &mut Process<Input, ()>,
    context: &TestContext,
    store: &RecordingClient,
    lock: u32,
    lease: &mut Lease,
) -> Completion<LockResponse> {
    let invoked = context.clock.now();
    let locking = acquire(store, lock, lease.id);
    tokio::pin!(locking);
    let mut renewals = interval(RENEW_INTERVAL);
    let locked = loop {
        tokio::select! {
            locked = &mut locking => break locked,
            _ = renewals.tick() => lease.renew(context).await,
        }
    };
    let locked = store.completion(locked);
    process.record(invoked, Input::Acquire(lock), locked.clone().map(drop));
    locked
}

/// The fencing token, with which a protected resource can reject earlier holders.
async fn token(store: &RecordingClient, locked: &LockResponse) -> Option<i64> {
    let request = RangeRequest {
        key: locked.key.clone(),
        ..RangeRequest::default()
    };
    match store.range(request).await {
        Completion::Ok { output, .. } => Some(output.kvs.first()?.create_revision),
        _ => None,
    }
}

async fn acquire(
    store: &RecordingClient,
    lock: u32,
    lease: i64,
) -> Result<LockResponse, ClientError> {
    let request = LockRequest {
        name: format!("{ROOT}lock/{lock}").into(),
        lease,
    };
    let call = |channel| {
        let request = request.clone();
        async move { Ok(LockClient::new(channel).lock(request).await?.into_inner()) }
    };
    store.client().write(call).await
}

async fn release(store: &RecordingClient, locked: LockResponse) -> Result<(), ClientError> {
    let call = |channel| {
        let request = UnlockRequest {
            key: locked.key.clone(),
        };
        async move { LockClient::new(channel).unlock(request).await.map(drop) }
    };
    store.client().write(call).await
}
