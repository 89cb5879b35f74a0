//! Encrypted gossip over UDP: membership, failure detection, node metadata, health reports and the
//! shares of rate limits.
//!
//! This is the only crate that uses chitchat. Gossip carries soft state only, never anything that
//! must not be lost, and makes no decisions about config, Raft or routing. A node gossips in one
//! cell. The `node` crate assigns the cells, and carries what the servers relay between them.

mod cell;
mod clock;
mod crypto;
mod detector;
mod discovery;
mod driver;
mod engine;
#[cfg(any(test, fuzzing))]
pub mod fuzz;
mod handle;
mod health_reports;
mod membership;
mod metadata;
mod metrics;
mod peers;
mod probe;
mod relayed;
mod shares;
mod stand_in;
mod transport;

pub use cell::{Cell, CellId};
pub use crypto::keys::{KEYS_MAX, KeyError, KeyParseError, KeyRing};
pub use discovery::addresses::SeedError;
pub use driver::{HEARD_WITHIN_INTERVALS, SEED_CALLS_MAX, WrongKeyError};
pub use engine::DEAD_NODE_GRACE_PERIOD;
pub use handle::{GOSSIP_INTERVAL, Gossip, GossipConfig, StartError};
pub use metadata::{
    BootstrapMember, Identity, LISTENERS_MAX, ListenerInfo, METADATA_BYTES_MAX, NamedAddrs,
    NodeMetadata, NodeState, PublishError, QuorumInfo, REFUSED_MAX, RefusedResource, VoterInfo,
    Warning,
};
pub use metrics::{DropReason, GossipMetrics};
pub use peers::{Liveness, Peer, Peers, Via};
pub use probe::{ProbeError, overhear, probe};
pub use relayed::{Position, Relayed, SelfReport};
pub use shares::{PeerShares, ShareBudget};
pub use stand_in::respond_to_pings;
pub use transport::network::DatagramSocket;
pub use transport::socket::Beacon;
