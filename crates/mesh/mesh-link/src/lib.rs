//! A node's link to the servers: at most one connection to each, one order of fail-over, and one
//! budget for dials.
//!
//! | module | responsibility |
//! |---|---|
//! | `link` | The connections, and the task that dials and drives them |
//! | `table`, `budget`, `dial` | The servers in order; when to dial; one dial |
//! | `relayed` | Each service's share of the link |
//! | `round` | Selecting a server that responds, and calls to any server |
//! | `streams` | Keeping a stream open to one server, or to each |

mod budget;
mod dial;
mod link;
mod relayed;
mod round;
mod streams;
mod table;

pub use dial::DialError;
pub use link::ServerLink;
pub use relayed::RelayedCall;
pub use round::{Connection, Round};
pub use rpc::Session;
pub use streams::Failover;
