//! The store's servers: etcd's interface on the client port, `Forward` on the peer port.
//!
//! Owns admission's lane, the way to the leader, watches, and the care of the membership. Knows
//! neither openraft nor what a config value means; listens on no port itself: the services are
//! handed out.

mod alarms;
mod auth;
mod compaction;
mod corruption;
#[cfg(test)]
mod fixture;
mod forward;
#[cfg(any(test, fuzzing))]
pub mod fuzz;
mod gateway;
mod lease;
mod limits;
mod membership;
mod metrics;
mod read;
mod request;
mod server;
mod services;
mod watch;
mod write;

pub use auth::guard::caller_of;
pub use auth::passwords::{PasswordError, hash_password};
pub use corruption::fault as state_fault;
pub use forward::data_keys::share_keys;
pub use gateway::MetricsText;
pub use limits::{
    AUTH_TOKEN_TTL, HistoryLimits, LEASE_TTL_MIN, Limits, QUOTA_BYTES, REMOVE_DEAD_AFTER,
    REQUEST_BYTES, TXN_OPS,
};
pub use membership::autopilot::{Judgement, Liveness, VOTERS_MAX, VOTERS_MIN};
pub use membership::join_client::{JoinError, Joined, request_join, request_record};
pub use request::deadline::Patience;
pub use request::response::{Answer, Written};
pub use server::StoreServer;
pub use services::forward::{ForwardService, Introduction, KeyShelf};
pub use watch::WatchHub;
pub use write::Writes;
pub use write::admission::{Admission, Refusal};
