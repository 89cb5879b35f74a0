//! The state of the local store, and the handle through which tasks reach it.

use std::sync::Arc;

use futures_util::FutureExt as _;
use model::ConfigRevision;
use store_api::verdict::Proposed;
use store_raft::{Role, Store};
use tokio::sync::watch;
use tonic::Status;

/// The reason given for a store that stopped without recording an error.
const SEE_LOG: &str = "one of its tasks exited; check the log and restart this node";

/// The state of the local store.
#[derive(Clone)]
pub enum StoreState {
    /// Reading the disk and replaying the log.
    Opening,
    /// The store has opened. It may have stopped since.
    Open(Store),
    /// The store failed to open, with this error. It stays closed until the control plane restarts.
    Failed(Arc<str>),
}

impl StoreState {
    /// The store, once it is open.
    pub fn store(&self) -> Option<Store> {
        match self {
            Self::Open(store) => Some(store.clone()),
            Self::Opening | Self::Failed(_) => None,
        }
    }

    /// Why the store no longer applies entries; `None` if it is running or still opening.
    pub fn stop_reason(&self) -> Option<String> {
        match self {
            Self::Opening => None,
            Self::Open(store) => {
                let status = store.status();
                let stopped = status.role == Role::Stopped;
                let reason = status
                    .fatal
                    .or_else(|| stopped.then(|| SEE_LOG.to_owned()))?;
                Some(format!("the store stopped: {reason}"))
            }
            Self::Failed(error) => Some(format!("the store cannot be opened: {error}")),
        }
    }

    /// Why this process does not count as a voter yet, whatever the previous one has acknowledged.
    /// `None` once it leads or has caught up with a leader, and if its store has stopped.
    pub fn startup(&self) -> Option<&'static str> {
        match self {
            Self::Opening => Some("its store is still opening"),
            Self::Open(store) => {
                // A task that has used up its budget would see every future as pending.
                let caught_up = tokio::task::unconstrained(store.caught_up()).now_or_never();
                let is_starting = caught_up.is_none()
                    && !matches!(store.status().role, Role::Leader | Role::Stopped);
                is_starting.then_some("it has not caught up with the leader since its start")
            }
            Self::Failed(_) => None,
        }
    }

    /// Why a store that has not stopped is not serving yet.
    fn not_ready_reason(&self) -> &'static str {
        match self {
            Self::Open(_) => "this node has not caught up with its mesh yet",
            Self::Opening | Self::Failed(_) => "this node's store is still opening",
        }
    }

    /// The error for a call that needs the store while it is unavailable. Nothing was proposed, so
    /// the client may retry on another node immediately.
    pub fn unavailable(&self) -> Status {
        let reason = self.stop_reason();
        let reason = reason.unwrap_or_else(|| self.not_ready_reason().to_owned());
        Proposed::No.mark(Status::unavailable(format!("skein: {reason}")))
    }
}

/// A read-only view of the local store, which may not be open yet. Cheap to clone.
#[derive(Clone)]
pub struct StoreHandle(watch::Receiver<StoreState>);

impl StoreHandle {
    pub fn new(state: &watch::Sender<StoreState>) -> Self {
        Self(state.subscribe())
    }

    pub fn state(&self) -> StoreState {
        self.0.borrow().clone()
    }

    pub fn subscribe(&self) -> watch::Receiver<StoreState> {
        self.0.clone()
    }

    /// The store, if it is open.
    pub fn get(&self) -> Option<Store> {
        self.0.borrow().store()
    }

    /// Waits until the store is open, which may be never.
    pub async fn opened(&self) -> Store {
        let mut states = self.subscribe();
        let open = states.wait_for(|state| matches!(state, StoreState::Open(_)));
        match open.await.ok().and_then(|state| state.store()) {
            Some(store) => store,
            None => std::future::pending().await,
        }
    }

    /// The config revision of the newest local image; 0 while the store is not open.
    pub fn config_revision(&self) -> ConfigRevision {
        let revision = self.get().map(|store| store.image().config_revision());
        revision.unwrap_or_default()
    }
}
