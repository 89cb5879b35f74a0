//! What a node does on its client port while its state is damaged: it says so, and answers nothing
//! else.
//!
//! Owns the words, and which calls need no sound state. Finding and healing damage is the store's.

use store_api::etcdserverpb::{AlarmMember, AlarmType};
use store_api::verdict::Proposed;
use store_raft::{Integrity, Store};
use tonic::Status;

use crate::alarms;
use crate::watch::WatchHub;

/// Calls that tell about the node and the mesh, and nothing from the state.
const STATUS_METHODS: [&str; 4] = [
    "/etcdserverpb.Maintenance/Status",
    "/etcdserverpb.Maintenance/Alarm",
    "/grpc.health.v1.Health/",
    "/skein.v1.Mesh/",
];

/// Refuses what needs a sound state while there is none. Nothing was done, so any other node may be
/// asked at once.
///
/// # Errors
/// `Unavailable` names the fault and the remedy.
pub(crate) fn check(store: &Store) -> Result<(), Status> {
    match store.corruption() {
        None => Ok(()),
        Some(damage) => Err(refusal(&damage)),
    }
}

/// The same for a call of the client port, which a `CORRUPT` alarm may refuse as well.
///
/// # Errors
/// As for [`check`].
pub(crate) fn check_path(store: &Store, path: &str) -> Result<(), Status> {
    if STATUS_METHODS.iter().any(|prefix| path.starts_with(prefix)) {
        return Ok(());
    }
    check(store)?;
    if path.starts_with("/etcdserverpb.KV/") {
        alarms::check_read(&store.image())?;
    }
    Ok(())
}

fn refusal(damage: &str) -> Status {
    Proposed::No.mark(Status::unavailable(format!("skein: {damage}; ask another")))
}

/// The alarm that etcd's clients know: of this member if it is damaged, of member 0, as in etcd, if
/// nobody can tell which one is.
pub(crate) fn alarm(store: &Store) -> Option<AlarmMember> {
    let soundness = store.integrity();
    let state = soundness.borrow();
    let member_id = match (&state.corruption, &state.no_majority) {
        (Some(_), _) => store.id().0,
        (None, Some(_)) => 0,
        (None, None) => return None,
    };
    let alarm = AlarmType::Corrupt.into();
    Some(AlarmMember { member_id, alarm })
}

/// What is wrong with the state, in words.
pub fn state_error(store: &Store) -> Option<String> {
    let soundness = store.integrity();
    let Integrity {
        corruption: damage,
        no_majority: undecided,
        ..
    } = &*soundness.borrow();
    damage.as_ref().or(undecided.as_ref()).cloned()
}

/// Ends all watches when damage is found; runs until the store is gone.
pub(crate) async fn reset_on_corruption(store: Store, hub: std::sync::Arc<WatchHub>) {
    let mut soundness = store.integrity();
    loop {
        let damaged = soundness.wait_for(|known| known.corruption.is_some());
        if damaged.await.is_err() {
            return std::future::pending().await;
        }
        hub.reset().await;
        let healed = soundness.wait_for(|known| known.corruption.is_none());
        if healed.await.is_err() {
            return std::future::pending().await;
        }
        // What was handed out meanwhile may go beyond what there is.
        hub.reset().await;
    }
}
