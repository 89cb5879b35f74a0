//! The node's part in Settings: which instance gets which version, and when it may restart.
//!
//! | module | responsibility |
//! |---|---|
//! | `local` | All groups of this node, which follow the config |
//! | `saved` | The versions that have worked, on disk |
//! | `survey` | The health of a Service's instances, before one of them is stopped |
//! | `restarts`, `coordinator` | Obtaining restart permits: the server's side and the node's |

mod coordinator;
mod local;
mod report;
mod restarts;
mod saved;
mod survey;
mod values;

pub use coordinator::Coordinator;
pub use local::LocalSettings;
pub(crate) use local::Subscription;
pub use restarts::RestartService;
pub use service_settings::member::RestartRequest;
pub(crate) use service_settings::member::{Condition, Member};
pub use survey::Survey;
