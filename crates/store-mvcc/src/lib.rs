//! The store's state machine: keys, values, revisions, with etcd's semantics.
//!
//! Owns what a command does and what a reader sees: [`Machine::apply`] turns one proposal into one
//! [`Outcome`], and every state is an immutable, structurally shared [`Image`] that readers,
//! watchers and snapshots hold without a lock. Pure: never reads a clock, a file, a socket or a
//! random number, never parses what config values mean, and the same log gives the same image on
//! every node.

mod auth;
mod changes;
mod command;
mod error;
mod image;
mod key_range;
mod key_value;
mod lease;
mod machine;

pub use auth::{
    Access, Auth, AuthError, AuthOp, Caller, PasswordHash, Permission, Role, TokenKey, User,
};
pub use changes::{Changes, KeyEvent};
pub use command::response::{
    DeleteResult, GrantResult, KeepAliveResult, Outcome, PutResult, RangeResult, Response,
    TickResult, TxnResult,
};
pub use command::validate::TXN_OPS_MAX;
pub use command::{
    Command, Compare, CompareResult, CompareTarget, DeleteOp, GrantOp, KeepAliveOp, Op, Proposal,
    PutOp, RangeOp, SetVersionOp, SortOrder, SortTarget, TickOp, TxnOp, touches_config,
};
pub use error::{CommandError, Compacted, RebuildError};
pub use image::builder::ImageBuilder;
pub use image::cost::SCAN_BUDGET;
pub use image::delta::Delta;
pub use image::{AgreedVersion, Image, ImageMeta};
pub use key_range::{KeyRange, RangeEnd};
pub use key_value::{KeyValue, KeyValueId, SharedKeyValue};
pub use lease::{Lease, LeaseDelta};
pub use machine::Machine;
pub use machine::leases::{LEASE_STEP_MAX_MS, LEASE_TTL_MAX, TICK_LEASES_MAX};
