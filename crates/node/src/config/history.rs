//! The config history: who changed what, and the config at earlier versions.
//!
//! A version's number is the config revision that its change created. Admission writes the note of
//! each version, and the state machine stores it with the previous values, in the revision of the
//! change ([`store_mvcc::config_history`]).

mod access;
mod author;
mod commit;
mod difference;
mod redaction;
mod request;
mod retention;
#[cfg(test)]
pub(crate) mod testing;
mod undo;
mod version;

pub(crate) use access::Access;
pub(crate) use author::Author;
pub(crate) use commit::commit;
pub(crate) use difference::{
    Action, Difference, NotKept, changed_since, changes, config_at, diff, inverse, preceding,
    previous_values, redacted,
};
pub(crate) use request::{ChangeRequest, Delivery, MESSAGE_BYTES_MAX, needs_upgrade};
pub(crate) use retention::Retention;
pub(crate) use undo::{UNDO_BYTES_MAX, Undo, abort, operations, revert};
pub(crate) use version::{Origin, Version, count, version, versions};
