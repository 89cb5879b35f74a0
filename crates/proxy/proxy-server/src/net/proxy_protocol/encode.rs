//! Encodes the PROXY protocol header that is sent to an upstream.

use std::net::{IpAddr, SocketAddr};

use proxy_config::compiled::ProxyProtocolVersion;

use super::{V2_LOCAL, V2_PROXY, V2_SIGNATURE};

const V2_TCP4: u8 = 0x11;
const V2_TCP6: u8 = 0x21;

/// The two addresses of a downstream connection.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct AddressPair {
    pub(crate) client: SocketAddr,
    /// The address that the client connected to.
    pub(crate) local: SocketAddr,
}

/// Encodes the header for a client's connection or, given `None`, for the proxy's own.
pub(crate) fn encode_header(
    version: ProxyProtocolVersion,
    addresses: Option<&AddressPair>,
) -> Vec<u8> {
    let pair = addresses.map(|addresses| same_family(addresses.client, addresses.local));
    match version {
        ProxyProtocolVersion::V1 => encode_v1(pair),
        ProxyProtocolVersion::V2 => encode_v2(pair),
    }
}

fn encode_v1(pair: Option<(SocketAddr, SocketAddr)>) -> Vec<u8> {
    let Some((client, local)) = pair else {
        return b"PROXY UNKNOWN\r\n".to_vec();
    };
    let family = if client.is_ipv4() { "TCP4" } else { "TCP6" };
    let ports = (client.port(), local.port());
    let (client, local) = (client.ip(), local.ip());
    format!(
        "PROXY {family} {client} {local} {} {}\r\n",
        ports.0, ports.1
    )
    .into_bytes()
}

fn encode_v2(pair: Option<(SocketAddr, SocketAddr)>) -> Vec<u8> {
    let mut header = V2_SIGNATURE.to_vec();
    let Some((client, local)) = pair else {
        header.extend([V2_LOCAL, 0, 0, 0]);
        return header;
    };
    let (family, length) = match client.is_ipv4() {
        true => (V2_TCP4, 12),
        false => (V2_TCP6, 36),
    };
    header.extend([V2_PROXY, family, 0, length]);
    for end in [client, local] {
        match end.ip() {
            IpAddr::V4(ip) => header.extend(ip.octets()),
            IpAddr::V6(ip) => header.extend(ip.octets()),
        }
    }
    header.extend(client.port().to_be_bytes());
    header.extend(local.port().to_be_bytes());
    header
}

/// Converts both addresses to one family. If they differ, the IPv4 one is mapped to IPv6.
fn same_family(client: SocketAddr, local: SocketAddr) -> (SocketAddr, SocketAddr) {
    let canonical = |end: SocketAddr| SocketAddr::new(end.ip().to_canonical(), end.port());
    let (client, local) = (canonical(client), canonical(local));
    if client.is_ipv4() == local.is_ipv4() {
        return (client, local);
    }
    let to_ipv6 = |end: SocketAddr| match end.ip() {
        IpAddr::V4(ip) => SocketAddr::new(ip.to_ipv6_mapped().into(), end.port()),
        IpAddr::V6(_) => end,
    };
    (to_ipv6(client), to_ipv6(local))
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::super::{ProxyHeader, parse_header};
    use super::*;

    fn address_pair(client: &str, local: &str) -> AddressPair {
        AddressPair {
            client: client.parse().unwrap(),
            local: local.parse().unwrap(),
        }
    }

    #[test]
    fn encodes_the_bytes_of_the_specification() {
        let v4 = address_pair("192.0.2.1:4711", "[::ffff:192.0.2.2]:80");
        let line = encode_header(ProxyProtocolVersion::V1, Some(&v4));
        assert_eq!(line, b"PROXY TCP4 192.0.2.1 192.0.2.2 4711 80\r\n");
        let bytes = encode_header(ProxyProtocolVersion::V2, Some(&v4));
        let expected =
            b"\r\n\r\n\0\r\nQUIT\n\x21\x11\0\x0c\xc0\0\x02\x01\xc0\0\x02\x02\x12\x67\0\x50";
        assert_eq!(bytes, expected);
        let mixed = address_pair("192.0.2.1:1", "[2001:db8::2]:2");
        let line = encode_header(ProxyProtocolVersion::V1, Some(&mixed));
        assert_eq!(line, b"PROXY TCP6 ::ffff:192.0.2.1 2001:db8::2 1 2\r\n");
    }

    fn address() -> impl Strategy<Value = SocketAddr> {
        prop_oneof![
            (any::<[u8; 4]>(), any::<u16>()).prop_map(SocketAddr::from),
            (any::<[u8; 16]>(), any::<u16>()).prop_map(SocketAddr::from),
        ]
    }

    proptest! {
        #[test]
        fn encoded_headers_parse_back(client in address(), local in address()) {
            let addresses = AddressPair { client, local };
            for version in [ProxyProtocolVersion::V1, ProxyProtocolVersion::V2] {
                for announced in [None, Some(&addresses)] {
                    let header = encode_header(version, announced);
                    let ProxyHeader::Complete { source, bytes } = parse_header(&header) else {
                        return Err(TestCaseError::fail(format!("{header:?}")));
                    };
                    prop_assert_eq!(bytes, header.len());
                    let plain = |end: SocketAddr| (end.ip().to_canonical(), end.port());
                    prop_assert_eq!(source.map(plain), announced.map(|addresses| plain(addresses.client)));
                }
            }
        }
    }
}
