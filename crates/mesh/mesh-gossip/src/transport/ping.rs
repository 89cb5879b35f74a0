//! The failure detector's messages, which are sealed like chitchat's and pass between all cells.
//!
//! ```text
//! incarnation  node id (8)  generation (8)
//! address      port (2)  IPv4 (4) or IPv6 (16)
//!
//! "ping" or "pong"                  incarnation
//! "ask>", "fwd>" or "fwd<"          incarnation  address
//! "susp"                            incarnation ...
//! ```
//!
//! They name the incarnation that is being checked, so a successor at its address does not respond
//! in its place. No chitchat message starts with these bytes.

use std::net::{IpAddr, SocketAddr};

use model::NodeId;

/// The gossip key whose value is the generation with which the process started.
pub(crate) const RUN_KEY: &str = "run";

/// The incarnations in one message, so that it fits a datagram.
pub(crate) const SUSPECTS_MAX: usize = 64;

const ID_BYTES: usize = 16;

/// One run of a node in one cell.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub(crate) struct IncarnationId {
    pub(crate) node: NodeId,
    pub(crate) generation: u64,
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) enum PingMessage {
    Ping(IncarnationId),
    Pong(IncarnationId),
    /// Asks a helper to ping the incarnation at this address.
    PingRequest(IncarnationId, SocketAddr),
    /// The helper's ping, on behalf of the node at this address.
    ForwardedPing(IncarnationId, SocketAddr),
    /// The response to the helper, which sends a pong to this address.
    ForwardedPong(IncarnationId, SocketAddr),
    /// These incarnations do not respond to the sender.
    Suspects(Vec<IncarnationId>),
}

impl IncarnationId {
    fn encode(self) -> Vec<u8> {
        [self.node.0.to_be_bytes(), self.generation.to_be_bytes()].concat()
    }

    fn decode(bytes: &[u8]) -> Option<Self> {
        let (&node, generation) = bytes.split_first_chunk()?;
        Some(Self {
            node: NodeId(u64::from_be_bytes(node)),
            generation: u64::from_be_bytes(generation.try_into().ok()?),
        })
    }
}

impl PingMessage {
    pub(crate) fn encode(&self) -> Vec<u8> {
        let with = |id: &IncarnationId, address| [id.encode(), encode_address(address)].concat();
        let (kind, body) = match self {
            Self::Ping(id) => (b"ping", id.encode()),
            Self::Pong(id) => (b"pong", id.encode()),
            Self::PingRequest(id, target) => (b"ask>", with(id, *target)),
            Self::ForwardedPing(id, origin) => (b"fwd>", with(id, *origin)),
            Self::ForwardedPong(id, origin) => (b"fwd<", with(id, *origin)),
            Self::Suspects(ids) => (b"susp", ids.iter().flat_map(|id| id.encode()).collect()),
        };
        [&kind[..], &body].concat()
    }

    /// Returns `None` for any other message.
    pub(crate) fn decode(message: &[u8]) -> Option<Self> {
        let (kind, body) = message.split_first_chunk()?;
        let with = |variant: fn(IncarnationId, SocketAddr) -> Self| {
            let (id, address) = body.split_at_checked(ID_BYTES)?;
            Some(variant(
                IncarnationId::decode(id)?,
                decode_address(address)?,
            ))
        };
        match kind {
            b"ping" => IncarnationId::decode(body).map(Self::Ping),
            b"pong" => IncarnationId::decode(body).map(Self::Pong),
            b"ask>" => with(Self::PingRequest),
            b"fwd>" => with(Self::ForwardedPing),
            b"fwd<" => with(Self::ForwardedPong),
            b"susp" if (1..=SUSPECTS_MAX * ID_BYTES).contains(&body.len()) => {
                let ids = body.chunks(ID_BYTES).map(IncarnationId::decode);
                ids.collect::<Option<_>>().map(Self::Suspects)
            }
            _ => None,
        }
    }

    /// What the incarnation `local` sends on receiving this message from `from`, and to where.
    pub(crate) fn respond(
        &self,
        local: IncarnationId,
        from: SocketAddr,
    ) -> Option<(SocketAddr, Self)> {
        match *self {
            Self::Ping(id) if id == local => Some((from, Self::Pong(id))),
            Self::PingRequest(id, target) => Some((target, Self::ForwardedPing(id, from))),
            Self::ForwardedPing(id, origin) if id == local => {
                Some((from, Self::ForwardedPong(id, origin)))
            }
            Self::ForwardedPong(id, origin) => Some((origin, Self::Pong(id))),
            _ => None,
        }
    }
}

fn encode_address(address: SocketAddr) -> Vec<u8> {
    let port = address.port().to_be_bytes();
    match address.ip() {
        IpAddr::V4(ip) => [&port[..], &ip.octets()].concat(),
        IpAddr::V6(ip) => [&port[..], &ip.octets()].concat(),
    }
}

fn decode_address(bytes: &[u8]) -> Option<SocketAddr> {
    let (&port, ip) = bytes.split_first_chunk()?;
    let v4 = <[u8; 4]>::try_from(ip).map(IpAddr::from);
    let ip = v4.or_else(|_| <[u8; 16]>::try_from(ip).map(IpAddr::from));
    Some(SocketAddr::new(ip.ok()?, u16::from_be_bytes(port)))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn id(node: u64) -> IncarnationId {
        IncarnationId {
            node: NodeId(node),
            generation: u64::MAX,
        }
    }

    #[test]
    fn only_whole_messages_decode() {
        let [v4, v6] = ["10.0.0.1:7946", "[fd00::1]:7946"].map(|it| it.parse().unwrap());
        for message in [
            PingMessage::Ping(id(7)),
            PingMessage::Pong(id(7)),
            PingMessage::PingRequest(id(7), v4),
            PingMessage::ForwardedPing(id(7), v6),
            PingMessage::ForwardedPong(id(7), v4),
            PingMessage::Suspects(vec![id(7); SUSPECTS_MAX]),
        ] {
            let bytes = message.encode();
            assert_eq!(PingMessage::decode(&[&bytes[..], &[0]].concat()), None);
            assert_eq!(PingMessage::decode(&bytes[..bytes.len() - 1]), None);
            assert_eq!(PingMessage::decode(&bytes[..4]), None);
            assert_eq!(PingMessage::decode(&bytes), Some(message));
        }
    }

    #[test]
    fn a_forwarded_ping_returns_to_its_origin_only_from_the_named_incarnation() {
        let [origin, helper, target] = [1, 2, 3].map(|it| SocketAddr::from(([10, 0, 0, it], 1)));
        let request = PingMessage::PingRequest(id(3), target);
        let (to, ping) = request.respond(id(2), origin).unwrap();
        assert_eq!((to, ping.respond(id(4), helper)), (target, None));
        let (to, pong) = ping.respond(id(3), helper).unwrap();
        assert_eq!(to, helper);
        let forwarded = pong.respond(id(2), target);
        assert_eq!(forwarded, Some((origin, PingMessage::Pong(id(3)))));
    }
}
