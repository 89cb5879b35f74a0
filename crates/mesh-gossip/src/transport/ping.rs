//! The failure detector's messages, which are sealed like chitchat's.
//!
//! ```text
//! "ping" or "pong" (4)  node id (8)  generation (8)
//! ```
//!
//! Both name the incarnation that is being checked, so a successor at its address does not respond
//! in its place. No chitchat message starts with these bytes.

use model::NodeId;

/// The gossip key of a node that responds to pings. Version 0.1 would log them as undecodable.
pub(crate) const PING_KEY: &str = "ping";

/// One run of a node.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
pub(crate) struct IncarnationId {
    pub(crate) node: NodeId,
    pub(crate) generation: u64,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum PingMessage {
    Ping(IncarnationId),
    Pong(IncarnationId),
}

impl PingMessage {
    pub(crate) fn encode(self) -> Vec<u8> {
        let (kind, id) = match self {
            Self::Ping(id) => (b"ping", id),
            Self::Pong(id) => (b"pong", id),
        };
        let (node, generation) = (id.node.0.to_be_bytes(), id.generation.to_be_bytes());
        [&kind[..], &node, &generation].concat()
    }

    /// Returns `None` for any other message.
    pub(crate) fn decode(message: &[u8]) -> Option<Self> {
        let (kind, rest) = message.split_first_chunk()?;
        let (&node, generation) = rest.split_first_chunk()?;
        let id = IncarnationId {
            node: NodeId(u64::from_be_bytes(node)),
            generation: u64::from_be_bytes(generation.try_into().ok()?),
        };
        match kind {
            b"ping" => Some(Self::Ping(id)),
            b"pong" => Some(Self::Pong(id)),
            _ => None,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_whole_messages_decode() {
        let id = IncarnationId {
            node: NodeId(7),
            generation: u64::MAX,
        };
        for message in [PingMessage::Ping(id), PingMessage::Pong(id)] {
            let bytes = message.encode();
            assert_eq!(PingMessage::decode(&bytes), Some(message));
            assert_eq!(PingMessage::decode(&[&bytes[..], &[0]].concat()), None);
            for length in 0..bytes.len() {
                assert_eq!(PingMessage::decode(&bytes[..length]), None);
            }
        }
    }
}
