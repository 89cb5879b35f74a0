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
#[doc(hidden)]
pub mod testing;
mod undo;
mod version;

pub use access::Access;
pub use author::Author;
pub use commit::commit;
pub(crate) use difference::changed_since;
pub use difference::{
    Action, Difference, NotKept, changes, config_at, diff, inverse, preceding, previous_values,
    redacted,
};
pub use request::{ChangeRequest, Delivery, MESSAGE_BYTES_MAX};
pub(crate) use retention::Retention;
pub(crate) use undo::UNDO_BYTES_MAX;
pub use undo::{Undo, abort, operations, revert};
pub(crate) use version::last_rollback;
pub use version::version;
pub use version::{Origin, Version, count, versions};
