//! The errors that stop a node.

use std::sync::Arc;

use mesh_gossip::{KeyError, WrongKeyError};
use model::NodeName;
use node_base::blocking::UNRESPONSIVE;
use node_base::net::sockets::AddressError;
use node_trust::identity::founding::FoundingError;
use node_trust::identity::local::IdentityError;

/// A node failed to start, or could not continue.
#[derive(Debug, thiserror::Error)]
pub enum RunError {
    /// The data directory cannot be opened.
    #[error("{0}")]
    DataDir(#[from] store_disk::OpenError),
    /// The contents of the data directory cannot be replaced.
    #[error("{0}")]
    DataDirReplacement(#[from] store_disk::StagingError),
    /// The gossip key cannot be loaded.
    #[error("{0}")]
    GossipKey(#[from] KeyError),
    /// A certificate, private key or CA cannot be loaded.
    #[error("{0}")]
    Tls(#[from] tls::LoadError),
    /// Reading these keys or certificates timed out.
    #[error("failed to read {0}: {UNRESPONSIVE}; check its mount")]
    Unresponsive(String),
    /// The credentials from the built-in CA cannot be loaded.
    #[error("{0}")]
    Identity(#[from] IdentityError),
    /// The credentials from the built-in CA have disappeared.
    #[error(
        "the data directory has no credentials; restore its `credentials` directory, or move it \
         aside and run `skein join` with a new token"
    )]
    NoCredentials,
    /// The node's name is not the one that it joined with.
    #[error("this node joined its mesh as `{0}`, and cannot be renamed; omit --name")]
    Renamed(NodeName),
    /// Another process has this node's id, at this peer address.
    #[error(
        "this data directory is a copy of a server that still responds at {0}; to add a server, \
         move the directory aside and join again; to test a backup, use `skein snapshot restore --copy`"
    )]
    Duplicate(String),
    /// The founding of the mesh cannot be resumed.
    #[error("{0}")]
    Founding(#[from] FoundingError),
    /// Gossip failed to start.
    #[error("{0}")]
    Gossip(#[from] mesh_gossip::StartError),
    /// The mesh that this node is joining does not accept its gossip key.
    #[error("{0}")]
    WrongKey(WrongKeyError),
    /// An address cannot be resolved or bound.
    #[error("{0}")]
    Address(#[from] AddressError),
    /// The store failed to start.
    #[error("{0}")]
    Store(#[from] store_raft::StartError),
    /// The store failed to open, and the node served traffic without it until it was stopped.
    #[error("this node ran without a store: {0}")]
    NoStore(Arc<str>),
    /// The proxy failed to start.
    #[error("{0}")]
    Proxy(#[from] proxy_server::StartError),
    /// A thread, runtime or signal handler cannot be created.
    #[error("failed to start: {0}")]
    System(#[from] std::io::Error),
}

impl RunError {
    /// Whether a supervisor must not retry. A copy would take over when its original restarts.
    pub fn is_refusal(&self) -> bool {
        matches!(self, Self::Duplicate(_))
    }
}
