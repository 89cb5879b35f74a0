//! The store's state machine: an MVCC key-value store with etcd's semantics.
//!
//! [`Machine::apply`] turns one proposal into one [`Outcome`]. Every state is an immutable,
//! structurally shared [`Image`], which readers, watchers and snapshots hold without a lock.
//!
//! The crate is pure: it uses no clock, file, socket or randomness. Of the config it reads only the
//! key policies. The same log produces the same image on every member.

mod auth;
mod changes;
mod command;
pub mod config_history;
mod error;
mod image;
mod key_history;
mod key_policy;
mod key_range;
mod key_value;
mod lease;
mod legacy;
mod machine;
mod prefixes;
mod stored;

pub use auth::{
    Access, Auth, AuthError, AuthOp, Caller, PasswordHash, Permission, Role, TokenKey, User,
};
pub use changes::{Changes, Events, KeyEvent};
pub use command::history::{HistoryOp, VersionOp};
pub use command::import::{
    ImportOp, ImportStep, ImportedChanges, ImportedLease, ImportedRole, ImportedUser,
};
pub use command::keys::{Expectation, KeysOp, Moment, Unchanged};
pub use command::response::{
    DeleteResult, GrantResult, KeepAliveResult, Outcome, PutResult, RangeResult, Response,
    TickResult, TxnResult,
};
pub use command::validate::TXN_OPS_MAX;
pub use command::{
    Command, Compare, CompareResult, CompareTarget, DeleteOp, GrantOp, KeepAliveOp, Op, Proposal,
    ProposalId, PutOp, RangeOp, SetVersionOp, SortOrder, SortTarget, TickOp, TxnOp, touches_config,
};
pub use error::{CommandError, Compacted, ImportError, RebuildError, printable};
pub use image::builder::ImageBuilder;
pub use image::cost::SCAN_BUDGET;
pub use image::delta::Delta;
pub use image::import::{FinishedImport, Import, ImportMeta};
pub use image::key_changes::KeyChange;
pub use image::key_erasure::Erasure;
pub use image::outline::Outline;
pub use image::restore::{RestoreError, RestoreTarget, Restored};
pub use image::{AgreedVersion, Image, ImageMeta};
pub use key_history::shrinking::Shrinking;
pub use key_history::{Content, HistoryScope, KeyHistory, KeyVersion};
pub use key_policy::KeyPolicy;
pub use key_range::{KeyRange, RangeEnd};
pub use key_value::{KeyValue, KeyValueId};
pub use lease::{LEASE_TTL_MAX, Lease, LeaseDelta};
pub use machine::Machine;
pub use machine::leases::{LEASE_STEP_MAX_MS, TICK_LEASES_MAX};
pub use stored::{SharedKeyValue, StoredKeyValue};
