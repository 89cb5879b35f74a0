//! How the client port behaves while this node's state is corrupt: it reports the corruption and
//! rejects all other calls.
//!
//! Detection and repair are in `store-raft`.

use store_api::etcdserverpb::{AlarmMember, AlarmType};
use store_api::verdict::Proposed;
use store_raft::{Integrity, Store};
use tonic::Status;

use crate::alarms;
use crate::methods::{MethodFlag, MethodPolicy};

/// Fails while the local state is corrupt. Nothing was proposed, so the client can retry on another
/// node immediately.
///
/// # Errors
/// `Unavailable`, with the cause and the remedy.
#[inline]
pub(crate) fn check(store: &Store) -> Result<(), Status> {
    match store.corruption() {
        None => Ok(()),
        Some(corruption) => Err(unavailable(&corruption)),
    }
}

/// Like [`check`], for a call on the client port, which a `CORRUPT` alarm may also block.
///
/// # Errors
/// See [`check`].
pub(crate) fn check_method(store: &Store, method: MethodPolicy) -> Result<(), Status> {
    if method.has(MethodFlag::WhileCorrupt) {
        return Ok(());
    }
    check(store)?;
    if method.has(MethodFlag::Keys) {
        store.check_image(alarms::check_read)?;
    }
    Ok(())
}

#[cold]
fn unavailable(corruption: &str) -> Status {
    Proposed::No.mark(Status::unavailable(format!(
        "skein: {corruption}; try another node"
    )))
}

/// The `CORRUPT` alarm for etcd clients: with this member's id if it is corrupt, or with member 0,
/// as in etcd, if the members differ and no majority agrees.
pub(crate) fn alarm(store: &Store) -> Option<AlarmMember> {
    let integrity = store.integrity();
    let state = integrity.borrow();
    let member_id = match (&state.corruption, &state.no_majority) {
        (Some(_), _) => store.id().0,
        (None, Some(_)) => 0,
        (None, None) => return None,
    };
    let alarm = AlarmType::Corrupt.into();
    Some(AlarmMember { member_id, alarm })
}

/// A description of the corruption that affects this node, if there is any.
pub fn state_error(store: &Store) -> Option<String> {
    let integrity = store.integrity();
    let Integrity {
        corruption,
        no_majority,
        ..
    } = &*integrity.borrow();
    corruption.as_ref().or(no_majority.as_ref()).cloned()
}
