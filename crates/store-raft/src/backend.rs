//! Writes the applied state to the backend, and rebuilds the state from it.
//!
//! The backend is off the commit path: it never delays a commit, is never ahead of the durable log,
//! and is never the only copy. It rests during an import, which a restart reads from the snapshot
//! and the log, and is rebuilt after the cut-over.

pub(crate) mod auth;
pub(crate) mod leases;

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use prost::Message;
use store_api::skeinpb as pb;
use store_disk::{Backend, BackendBatch, BackendContents};
use store_mvcc::{ImageBuilder, KeyValue, KeyValueId, SharedKeyValue};
use tokio::sync::{mpsc, watch};
use tokio::task::JoinError;
use tokio::time::Instant;

use crate::backend::auth as auth_row;
use crate::backend::leases::{LeasePages, PageReader};
use crate::convert;
use crate::log::DurableIndex;
use crate::snapshot::{image_meta_from_pb, image_meta_to_pb};
use crate::state_machine::State;
use crate::types::LogId;
use crate::wire;

/// Changes are written once nothing has been applied for this long.
const IDLE_INTERVAL: Duration = Duration::from_millis(500);
/// Changes are written once their batches reach this size.
const BATCH_BYTES: u64 = 64 << 20;
/// Changes are written after this long at most. Writing is deferred because startup quickly replays
/// whatever the backend lacks, while sled writes each byte several times, on the disk that commits
/// wait for.
const BATCH_INTERVAL_MAX: Duration = Duration::from_secs(10);
/// The interval between checks of whether the applied state is durable in the log.
const POLL_INTERVAL: Duration = Duration::from_millis(5);

/// The task that keeps the backend close to the applied state.
pub(crate) struct BackendTask {
    backend: Backend,
    states: watch::Receiver<State>,
    durable: Arc<DurableIndex>,
    /// The state in the backend, including queued writes, or `None` if it needs a rebuild.
    written: Option<BackendState>,
    /// Signals the task to write the latest state and exit.
    stop: mpsc::Receiver<()>,
}

/// The state that the backend holds.
#[derive(Clone)]
pub(crate) struct BackendState {
    pub(crate) state: State,
    pages: LeasePages,
}

impl BackendTask {
    pub(crate) fn new(
        backend: Backend,
        states: watch::Receiver<State>,
        durable: Arc<DurableIndex>,
        written: Option<BackendState>,
        stop: mpsc::Receiver<()>,
    ) -> Self {
        Self {
            backend,
            states,
            durable,
            written,
            stop,
        }
    }

    /// Runs until the state machine is dropped, or until it is asked to stop. In that case it first
    /// writes the latest state that is durable in the log.
    pub(crate) async fn run(mut self) {
        loop {
            let state = self.states.borrow_and_update().clone();
            tokio::select! {
                () = wait_until_durable(&self.durable, &state) => {}
                _ = self.stop.recv() => break,
            }
            let bytes = state.bytes;
            self.catch_up(state).await;
            tokio::select! {
                more = wait_for_batch(&mut self.states, bytes) => if !more {
                    return;
                },
                _ = self.stop.recv() => break,
            }
        }
        let state = self.states.borrow_and_update().clone();
        // The applied entries are about to become durable, unless the disk has failed.
        let durable =
            tokio::time::timeout(IDLE_INTERVAL, wait_until_durable(&self.durable, &state));
        if durable.await.is_ok() {
            self.catch_up(state).await;
        }
        let backend = self.backend.clone();
        // The task is only cancelled if the runtime shuts down.
        if let Ok(Err(error)) = tokio::task::spawn_blocking(move || backend.flush()).await {
            tracing::warn!(%error, "failed to flush the backend");
        }
    }

    /// Queues `state`, which must be durable in the log, unless the backend already has it.
    async fn catch_up(&mut self, state: State) {
        if !self.is_behind(&state) || state.image.import().is_some() {
            return;
        }
        let backend = self.backend.clone();
        let from = self.written.take();
        // Off the runtime, because it blocks while the backend's queue is full.
        let write = move || lifecycle::run_low_priority(|| write(&backend, from, state));
        let write = tokio::task::spawn_blocking(write);
        match write.await.map_err(JoinError::try_into_panic) {
            Ok(written) => self.written = Some(written),
            // Propagate a panic, so that the store reports it. Otherwise the runtime is shutting
            // down.
            Err(Ok(panic)) => std::panic::resume_unwind(panic),
            Err(Err(_)) => {}
        }
    }

    fn is_behind(&self, newest: &State) -> bool {
        let written = self
            .written
            .as_ref()
            .map(|BackendState { state, .. }| (state.applied, state.generation));
        written != Some((newest.applied, newest.generation)) && newest.applied.is_some()
    }
}

/// Waits until `state` is durable in the local log. If this disk is the slowest, an applied entry
/// may so far be durable only on other members.
async fn wait_until_durable(log: &DurableIndex, state: &State) {
    while log.index() < state.applied_index() {
        tokio::time::sleep(POLL_INTERVAL).await;
    }
}

/// Waits for a change, then until the batch window closes. `written` is the byte count of the last
/// written state. Returns `false` if the state machine is gone.
async fn wait_for_batch(states: &mut watch::Receiver<State>, written: u64) -> bool {
    if states.changed().await.is_err() {
        return false;
    }
    let mut window = BatchWindow {
        written,
        last: states.borrow().applied,
        deadline: Instant::now() + BATCH_INTERVAL_MAX,
    };
    loop {
        tokio::time::sleep(IDLE_INTERVAL).await;
        if window.is_over(&states.borrow(), Instant::now()) {
            return true;
        }
    }
}

/// Decides when to stop collecting changes.
struct BatchWindow {
    /// The byte count of the last written state.
    written: u64,
    /// The applied position at the previous check, [`IDLE_INTERVAL`] ago.
    last: Option<LogId>,
    deadline: Instant,
}

impl BatchWindow {
    fn is_over(&mut self, newest: &State, now: Instant) -> bool {
        let is_idle = std::mem::replace(&mut self.last, newest.applied) == newest.applied;
        let is_full = newest.bytes.saturating_sub(self.written) >= BATCH_BYTES;
        is_idle || is_full || now >= self.deadline
    }
}

/// Queues the delta between two states, or a full rebuild if `to` does not derive from `from`.
fn write(backend: &Backend, from: Option<BackendState>, to: State) -> BackendState {
    let applied = applied_bytes(&to);
    let is_ancestor = |BackendState { state, .. }: &BackendState| {
        state.generation == to.generation
            && state.image.finished_import() == to.image.finished_import()
    };
    let pages = match from.filter(is_ancestor) {
        Some(BackendState { state, mut pages }) => {
            let delta = to.image.delta_since(&state.image);
            let leases = pages.update(&state.image, &to.image);
            let auth = auth_row::encode_if_changed(&state.image, &to.image);
            let puts = delta.added.into_iter().map(|kv| encode(&kv));
            let puts = puts.chain(auth).chain(leases.puts);
            let deletes = delta.removed.into_iter().map(key);
            let deletes = deletes.chain(leases.deletes).collect();
            backend.write(BackendBatch {
                puts,
                deletes,
                applied,
            });
            pages
        }
        None => {
            let mut pages = LeasePages::default();
            let leases = pages.rewrite(&to.image).puts;
            let all: Vec<SharedKeyValue> = to.image.key_values().cloned().collect();
            let all = all.into_iter().map(|kv| encode(&kv));
            let auth = auth_row::encode(&to.image);
            backend.rebuild(all.chain(auth).chain(leases), applied);
            pages
        }
    };
    BackendState { state: to, pages }
}

fn applied_bytes(state: &State) -> Bytes {
    let applied = pb::AppliedState {
        raft: Some(wire::meta_to_pb(&state.meta())),
        image: Some(image_meta_to_pb(state.image.meta())),
    };
    applied.encode_to_vec().into()
}

fn encode(kv: &Arc<KeyValue>) -> (Bytes, Bytes) {
    let value = convert::stored_kv_to_pb(kv).encode_to_vec();
    (key(kv.id()), value.into())
}

/// Keys sort in write order, and before the auth row and the lease pages.
fn key(id: KeyValueId) -> Bytes {
    // Revisions are positive, so their big-endian bytes sort numerically.
    [&id.revision.to_be_bytes()[..], &id.sub.to_be_bytes()[..]]
        .concat()
        .into()
}

/// Rebuilds the state from the backend's contents, or returns `None` if it is empty.
pub(crate) fn decode_state(loaded: BackendContents) -> Result<Option<BackendState>, String> {
    let Some(applied) = loaded.applied else {
        return Ok(None);
    };
    let text = |error: &dyn std::fmt::Display| format!("the backend is corrupt: {error}");
    let applied = pb::AppliedState::decode(applied).map_err(|error| text(&error))?;
    let missing = || text(&"the applied position is incomplete");
    let meta = wire::meta_from_pb(applied.raft.ok_or_else(missing)?).map_err(|e| text(&e))?;
    let image = image_meta_from_pb(applied.image.ok_or_else(missing)?).map_err(|e| text(&e))?;
    let mut builder = ImageBuilder::new(image);
    let mut pages = PageReader::default();
    for (key, value) in loaded.kvs {
        if auth_row::is_key(&key) {
            builder.set_auth(auth_row::read(value).map_err(|error| text(&error))?);
            continue;
        }
        if LeasePages::is_page(&key) {
            pages.push(&key, value).map_err(|error| text(&error))?;
            continue;
        }
        let stored = pb::Row::decode(value).map_err(|error| text(&error))?;
        let kv = convert::stored_kv_from_pb(stored).map_err(|error| text(&error))?;
        builder.push(kv).map_err(|error| text(&error))?;
    }
    let (leases, pages) = pages.finish();
    for lease in leases {
        builder.push_lease(lease).map_err(|error| text(&error))?;
    }
    let state = State {
        base_index: meta.last_log_id.map_or(0, |id| id.index),
        image: builder.finish().map_err(|error| text(&error))?,
        applied: meta.last_log_id,
        membership: Arc::new(meta.last_membership),
        bytes: 0,
        generation: 0,
    };
    Ok(Some(BackendState { state, pages }))
}

#[cfg(test)]
mod tests {
    use super::*;

    /// A state at `index` with `bytes` applied.
    fn state(index: u64, bytes: u64) -> State {
        let leader_id = openraft::vote::RaftLeaderId::new(1, model::NodeId(1));
        State {
            applied: Some(LogId { leader_id, index }),
            bytes,
            ..State::empty()
        }
    }

    #[test]
    fn the_batch_window_closes_when_idle_full_or_expired() {
        let now = Instant::now();
        let window = || BatchWindow {
            written: 100,
            last: state(1, 0).applied,
            deadline: now + BATCH_INTERVAL_MAX,
        };
        let mut trickle = window();
        assert!(!trickle.is_over(&state(2, 101), now));
        assert!(!trickle.is_over(&state(3, 102), now));
        assert!(trickle.is_over(&state(3, 102), now), "idle");
        assert!(
            window().is_over(&state(2, 101), now + BATCH_INTERVAL_MAX),
            "startup would have to replay too much"
        );
        assert!(!window().is_over(&state(2, 99 + BATCH_BYTES), now));
        assert!(window().is_over(&state(2, 100 + BATCH_BYTES), now));
    }
}
