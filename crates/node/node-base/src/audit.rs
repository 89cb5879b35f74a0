//! The audit log: who changed what, and who was denied, as JSON lines.
//!
//! A call is recorded once, by the node whose port received it.

mod call;
mod entry;
mod file;
mod log;
mod membership;
mod methods;
mod queue;

pub use self::call::record_calls;
pub use self::log::AuditLog;
pub use self::membership::record_membership;

/// Why the audit log cannot be written.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Failure {
    pub path: String,
    pub error: String,
}
