//! The node's part in Settings: which instance gets which version, and when it may restart.
//!
//! | module | responsibility |
//! |---|---|
//! | `member`, `group` | One command or container; those of one Service, and the canary rule |
//! | `local` | All groups of this node, which follow the config |
//! | `permit` | The mesh-wide decision about which instance restarts |
//! | `restarts`, `coordinator` | Calling for that decision: the server's side and the node's |

mod coordinator;
mod group;
mod local;
mod member;
mod permit;
mod report;
mod restarts;

pub use coordinator::Coordinator;
pub use local::LocalSettings;
pub(crate) use local::Subscription;
pub(crate) use member::{Condition, Member};
pub use restarts::RestartService;
