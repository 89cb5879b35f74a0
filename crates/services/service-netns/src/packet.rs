//! The few IP packets that the holder reads and writes. Does no I/O.

use std::net::{IpAddr, SocketAddr};

pub(crate) const TCP: u8 = 6;
pub(crate) const UDP: u8 = 17;
const ICMP: u8 = 1;
const ICMP_V6: u8 = 58;
const SYN: u8 = 0x02;
const RST: u8 = 0x04;
const ACK: u8 = 0x10;
const HOP_LIMIT: u8 = 64;
/// The length of a UDP or ICMP header, and the least that an ICMP error quotes of a segment.
const SHORT_HEADER: usize = 8;
const TCP_HEADER: usize = 20;
pub(crate) const PACKET_BYTES_MAX: usize = 65_535;

/// The two ends of a connection or of a UDP exchange, in one address family.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
pub(crate) struct Flow {
    pub(crate) source: SocketAddr,
    pub(crate) destination: SocketAddr,
}

/// A TCP or UDP packet, or its beginning. Checksums are not verified: a veth leaves them unfinished.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct Packet {
    pub(crate) flow: Flow,
    pub(crate) protocol: u8,
    /// At least [`SHORT_HEADER`] bytes.
    segment: Vec<u8>,
}

/// Why a packet was not delivered.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Rejection {
    Refused,
    NoRoute,
    HostUnreachable,
    Prohibited,
}

impl Rejection {
    /// The type and code of RFC 792 and RFC 1812, or of RFC 4443.
    fn icmp(self, is_ipv4: bool) -> [u8; 2] {
        let (v4, v6) = match self {
            Self::Refused => (3, 4),
            Self::NoRoute => (0, 0),
            Self::HostUnreachable => (1, 3),
            Self::Prohibited => (13, 1),
        };
        if is_ipv4 { [3, v4] } else { [1, v6] }
    }
}

impl Flow {
    pub(crate) fn reversed(self) -> Self {
        Self {
            source: self.destination,
            destination: self.source,
        }
    }

    fn ports(self) -> Vec<u8> {
        [self.source, self.destination]
            .map(|it| it.port().to_be_bytes())
            .concat()
    }
}

impl Packet {
    /// `None` for other protocols, fragments and IPv6 extension headers.
    pub(crate) fn parse(bytes: &[u8]) -> Option<Self> {
        let v4 = |at| array::<4>(bytes, at).map(IpAddr::from);
        let v6 = |at| array::<16>(bytes, at).map(IpAddr::from);
        let (source, destination, protocol, segment) = match bytes.first()? >> 4 {
            4 if number(bytes, 6)? & 0x3fff == 0 => {
                (v4(12)?, v4(16)?, bytes[9], after_ipv4_header(bytes)?)
            }
            6 => (v6(8)?, v6(24)?, bytes[6], &bytes[40..]),
            _ => return None,
        };
        let flow = Flow {
            source: (source, number(segment, 0)?).into(),
            destination: (destination, number(segment, 2)?).into(),
        };
        (matches!(protocol, TCP | UDP) && segment.len() >= SHORT_HEADER).then(|| Self {
            flow,
            protocol,
            segment: segment.to_vec(),
        })
    }

    /// The packet that an ICMP message reports as prohibited. A raw socket returns the IP header
    /// only for IPv4.
    pub(crate) fn prohibited_by(received: &[u8], is_ipv4: bool) -> Option<Self> {
        let message = if is_ipv4 {
            after_ipv4_header(received)?
        } else {
            received
        };
        let rest = message.strip_prefix(&Rejection::Prohibited.icmp(is_ipv4))?;
        Self::parse(rest.get(SHORT_HEADER - 2..)?)
    }

    pub(crate) fn datagram(flow: Flow, payload: &[u8]) -> Self {
        let length = length_field(SHORT_HEADER + payload.len());
        Self {
            flow,
            protocol: UDP,
            segment: [&flow.ports()[..], &length, &[0, 0], payload].concat(),
        }
    }

    pub(crate) fn is_syn(&self) -> bool {
        let is_tcp = self.protocol == TCP && self.segment.len() >= TCP_HEADER;
        is_tcp && self.segment[13] & (SYN | ACK | RST) == SYN
    }

    /// The payload of a datagram.
    pub(crate) fn payload(&self) -> &[u8] {
        &self.segment[SHORT_HEADER..]
    }

    pub(crate) fn encode(&self) -> Vec<u8> {
        encode(self.flow, self.protocol, &self.segment)
    }

    /// The reset or ICMP error that reports `reason` to the sender.
    pub(crate) fn rejection(&self, reason: Rejection) -> Vec<u8> {
        let back = self.flow.reversed();
        if self.protocol == TCP && reason == Rejection::Refused {
            let sequence = array(&self.segment, 4).map_or(0, u32::from_be_bytes);
            let acknowledged = sequence.wrapping_add(1).to_be_bytes();
            let reset = [
                &back.ports()[..],
                &[0; 4],
                &acknowledged,
                &[0x50, RST | ACK],
                &[0; 6],
            ];
            return encode(back, TCP, &reset.concat());
        }
        let is_ipv4 = back.source.is_ipv4();
        let quoted = encode(self.flow, self.protocol, &self.segment[..SHORT_HEADER]);
        let message = [&reason.icmp(is_ipv4)[..], &[0; 6], &quoted].concat();
        encode(back, if is_ipv4 { ICMP } else { ICMP_V6 }, &message)
    }
}

fn array<const N: usize>(bytes: &[u8], at: usize) -> Option<[u8; N]> {
    bytes.get(at..)?.first_chunk().copied()
}

fn number(bytes: &[u8], at: usize) -> Option<u16> {
    array(bytes, at).map(u16::from_be_bytes)
}

fn after_ipv4_header(bytes: &[u8]) -> Option<&[u8]> {
    bytes.get(usize::from(bytes.first()? & 0x0f) * 4..)
}

/// The kernel refuses to send a packet that is too long for the field.
fn length_field(length: usize) -> [u8; 2] {
    u16::try_from(length).unwrap_or(u16::MAX).to_be_bytes()
}

/// Adds an IP header and the segment's checksum. The kernel fills in that of an IPv4 header.
fn encode(flow: Flow, protocol: u8, segment: &[u8]) -> Vec<u8> {
    let octets = |address: SocketAddr| match address.ip() {
        IpAddr::V4(ip) => ip.octets().to_vec(),
        IpAddr::V6(ip) => ip.octets().to_vec(),
    };
    let addresses = [flow.source, flow.destination].map(octets).concat();
    let length = length_field(segment.len());
    let mut packet = if flow.source.is_ipv4() {
        let total = length_field(20 + segment.len());
        [
            &[0x45, 0][..],
            &total,
            &[0; 4],
            &[HOP_LIMIT, protocol, 0, 0],
        ]
        .concat()
    } else {
        [&[0x60, 0, 0, 0][..], &length, &[protocol, HOP_LIMIT]].concat()
    };
    packet.extend(&addresses);
    let start = packet.len();
    packet.extend(segment);
    let at = match protocol {
        TCP => start + 16,
        UDP => start + 6,
        _ => start + 2,
    };
    if let Some(field) = packet.get_mut(at..at + 2) {
        field.fill(0);
        let sum = match protocol {
            ICMP => checksum(&[&packet[start..]]),
            _ => checksum(&[&addresses, &[0, protocol], &length, &packet[start..]]),
        };
        packet[at..at + 2].copy_from_slice(&sum.to_be_bytes());
    }
    packet
}

/// RFC 1071. It is never zero, which UDP reserves. Only the last part may have an odd length.
fn checksum(parts: &[&[u8]]) -> u16 {
    let word = |it: &[u8]| u64::from(u16::from_be_bytes([it[0], *it.get(1).unwrap_or(&0)]));
    let sum: u64 = parts.iter().flat_map(|it| it.chunks(2)).map(word).sum();
    !((sum % 0xffff) as u16)
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    #[test]
    fn the_checksum_carries_and_pads() {
        assert_eq!(checksum(&[&[0xff, 0xfe], &[0x00, 0x03, 0x01]]), !0x0102);
    }

    proptest! {
        #[test]
        fn datagrams_and_their_rejections_round_trip(ip: IpAddr, ports: [u16; 2], payload: Vec<u8>) {
            let flow = Flow { source: (ip, ports[0]).into(), destination: (ip, ports[1]).into() };
            let packet = Packet::parse(&Packet::datagram(flow, &payload).encode()).unwrap();
            prop_assert_eq!((packet.flow, packet.payload()), (flow, &payload[..]));
            let start = if ip.is_ipv4() { 0 } else { 40 };
            let quoted = |why| Packet::prohibited_by(&packet.rejection(why)[start..], ip.is_ipv4());
            prop_assert_eq!(quoted(Rejection::Prohibited).unwrap().flow, flow);
            prop_assert_eq!(quoted(Rejection::Refused), None);
        }
    }
}
