//! What a node and its holders share: their protocol, and finding who owns a local socket.
//!
//! On the machine's network, the node identifies a caller in two steps. The kernel reports the user
//! and the inode of the client's socket ([`owner`]). The node may not inspect other users'
//! processes, so it then asks `skein run` whether one of its descendants holds that inode
//! ([`ProcessTree`]).

mod address;
mod channel;
mod discard;
#[cfg(any(test, fuzzing))]
pub mod fuzz;
pub mod owner;
mod process_tree;
pub mod protocol;

pub use address::SocketAddress;
pub use channel::Channel;
pub use process_tree::{ProcessTree, children};
