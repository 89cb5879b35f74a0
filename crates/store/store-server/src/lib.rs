//! The store's gRPC services: etcd's API on the client port and `Forward` on the peer port.
//!
//! This crate covers authorization, config admission, forwarding to the leader, watches, leases and
//! membership. It does not depend on openraft, does not interpret config values, and opens no port:
//! the node serves the services that [`StoreServer`] builds.
//!
//! A write goes from `services` to `write`. On a follower, `forward` sends it to the leader, where
//! `services::forward` passes it to `write` again to be admitted and proposed.

mod alarms;
mod auth;
mod compaction;
mod corruption;
mod document;
#[cfg(test)]
mod fixture;
mod forward;
#[cfg(any(test, fuzzing))]
pub mod fuzz;
mod gateway;
mod key_retention;
mod lease;
mod limits;
mod lost_history;
mod membership;
mod methods;
mod metrics;
mod read;
mod request;
mod server;
mod services;
mod watch;
mod write;

pub use auth::guard::caller_of;
pub use auth::passwords::{PasswordError, hash_password};
pub use corruption::state_error;
pub use document::failures::{FailedReads, UnreadablePrefix};
pub use forward::client::PeerChannels;
pub use forward::data_keys::share_keys;
pub use gateway::{
    KEYS_PATH, KeyQuery, KeyRead, KeyTarget, MetricsText, Operation, check_browser, is_key_path,
    key_error, reject, rejection,
};
pub use limits::{
    AUTH_TOKEN_TTL, HistoryLimits, JSON_BYTES_MAX, LEASE_TTL_MIN, Limits, QUOTA_BYTES,
    REMOVE_DEAD_AFTER, REQUEST_BYTES, TXN_OPS,
};
pub use membership::autopilot::{Liveness, MemberState, VOTERS_MAX, VOTERS_MIN};
pub use membership::duplicate::{advertised_at, is_duplicate};
pub use membership::join_client::{JoinError, Joined, request_join, request_rejoin};
pub use membership::removal::MemberRemoval;
pub use methods::{Callers, MethodFlag, MethodPolicy, split_path};
pub use request::context::ChangeContext;
pub use request::deadline::LeaderDeadline;
pub use request::response::{CommandResponse, WriteOutcome, auth_error};
pub use request::write_id::write_id_of;
pub use server::StoreServer;
pub use services::forward::{DataKeyStore, NodeDescription};
pub use services::import::import_warning;
pub use services::lease::OwnLeasesOnly;
pub use watch::hub::WatchHub;
pub use write::Writer;
pub use write::admission::{Admission, AdmissionError, Admitted, KeyRules, ValueCheck};
pub use write::key_owners::{KeyOwner, KeyOwners};
pub use write::quota::{SERVICE_USER_PREFIX, current_bytes};
