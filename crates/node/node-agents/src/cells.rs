//! Gossip cells, and the relay between them.
//!
//! Once a mesh outgrows one cell, the leader's `assigner` divides the agents by a `plan`, and stores
//! the `assignments`. Every agent's `client` has a `stream` to the `hub` of every server. It sends its
//! state on each (`uplink`), and one of them, which `links` chooses, returns an `overview` of the
//! other cells and their usage of rate limits. The relay needs neither Raft nor a quorum.

pub mod assigner;
mod assignments;
mod attached;
pub mod client;
pub mod hub;
mod links;
mod overview;
mod plan;
pub mod saved;
mod stream;
mod uplink;
pub mod warm_up;
pub(crate) mod wire;

pub use stream::RelayService;
