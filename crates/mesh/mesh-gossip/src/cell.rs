//! Cells: the groups that gossip among themselves.
//!
//! ```text
//! "cell" (4)  cell id (8)  chitchat message
//! ```
//!
//! Chitchat adopts every node that any message names, so one stray message would merge two cells.
//! Messages of cell 0 have no prefix.

use std::collections::BTreeSet;
use std::net::SocketAddr;

use model::NodeId;

const PREFIX: &[u8; 4] = b"cell";

/// Identifies a cell within its mesh.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct CellId(pub u64);

/// The cell that a node gossips in.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Cell {
    /// Its id.
    pub id: CellId,
    /// The addresses of other members. Cell 0 uses the configured seeds instead.
    pub seeds: Vec<SocketAddr>,
    /// All members, or none if they are not known. A node that has moved to another cell falls
    /// silent in this one, and must not count as down.
    pub members: BTreeSet<NodeId>,
}

impl CellId {
    /// Cell 0: the servers, and all nodes of a small mesh.
    pub const SERVERS: Self = Self(0);
    /// A new agent gossips with no node until it has been assigned a cell.
    pub const UNASSIGNED: Self = Self(u64::MAX);

    /// Whether the servers relay for the members of this cell.
    pub fn is_relayed(self) -> bool {
        self != Self::SERVERS && self != Self::UNASSIGNED
    }

    pub(crate) fn write_prefix(self, message: &mut Vec<u8>) {
        if self != Self::SERVERS {
            message.extend(PREFIX);
            message.extend(self.0.to_be_bytes());
        }
    }

    /// The cell of `message`, and the chitchat message in it.
    pub(crate) fn split_prefix(message: &[u8]) -> (Self, &[u8]) {
        let rest = message.strip_prefix(PREFIX);
        match rest.and_then(<[u8]>::split_first_chunk) {
            Some((&id, rest)) => (Self(u64::from_be_bytes(id)), rest),
            None => (Self::SERVERS, message),
        }
    }
}
