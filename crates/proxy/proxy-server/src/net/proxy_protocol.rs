//! The PROXY protocol, versions 1 and 2, which carries a client's original address
//! (<https://www.haproxy.org/download/3.2/doc/proxy-protocol.txt>).
//!
//! The parser is strict. This module does no I/O and does not decide which peers to trust.

mod encode;

use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr};

pub(crate) use encode::{AddressPair, encode_header};

/// The longest version 1 header, including its line ending.
const V1_BYTES_MAX: usize = 107;
const V1_PREFIX: &[u8] = b"PROXY ";
const V2_SIGNATURE: &[u8; 12] = b"\r\n\r\n\0\r\nQUIT\n";
/// The signature, the version and command, the family, and the length of the rest.
const V2_FIXED_BYTES: usize = 16;
/// Version 2 with its two commands: LOCAL for the sender's own connection, PROXY for a relayed one.
const V2_LOCAL: u8 = 0x20;
const V2_PROXY: u8 = 0x21;
/// Address families.
const V2_IPV4: u8 = 1;
const V2_IPV6: u8 = 2;
const V2_UNIX: u8 = 3;
/// The lowest and highest transport protocol codes. STREAM lies between them.
const V2_UNSPECIFIED: u8 = 0;
const V2_DATAGRAM: u8 = 2;

/// The result of parsing the start of a connection.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum ProxyHeader {
    /// More bytes are needed.
    Partial,
    /// There is no header.
    Absent,
    /// A header of `bytes` bytes. It has no source if the connection is the sender's own, as for a
    /// health check, or if the sender does not know the source.
    Complete {
        source: Option<SocketAddr>,
        bytes: usize,
    },
    /// The bytes start like a header but are invalid.
    Malformed,
}

/// Parses the first bytes of a connection.
pub(crate) fn parse_header(bytes: &[u8]) -> ProxyHeader {
    let starts_with = |whole: &[u8]| {
        let length = bytes.len().min(whole.len());
        bytes[..length] == whole[..length]
    };
    if starts_with(V2_SIGNATURE) {
        if bytes.len() < V2_FIXED_BYTES {
            return ProxyHeader::Partial;
        }
        return parse_v2(bytes).unwrap_or(ProxyHeader::Malformed);
    }
    if !starts_with(V1_PREFIX) {
        return ProxyHeader::Absent;
    }
    let prefix = &bytes[..bytes.len().min(V1_BYTES_MAX)];
    match prefix.windows(2).position(|two| two == b"\r\n") {
        Some(end) => parse_v1(&prefix[..end]).map_or(ProxyHeader::Malformed, |source| {
            ProxyHeader::Complete {
                source,
                bytes: end + 2,
            }
        }),
        None if prefix.len() == V1_BYTES_MAX => ProxyHeader::Malformed,
        None => ProxyHeader::Partial,
    }
}

/// Parses a version 1 line into its optional source address. Returns `None` if it is malformed.
fn parse_v1(line: &[u8]) -> Option<Option<SocketAddr>> {
    let line = std::str::from_utf8(line).ok()?;
    let mut words = line.split(' ').skip(1);
    let family = words.next()?;
    if family == "UNKNOWN" {
        // The specification says to ignore the rest of the line.
        return Some(None);
    }
    let address = |text: &str| -> Option<IpAddr> {
        match family {
            "TCP4" => text.parse::<Ipv4Addr>().ok().map(IpAddr::V4),
            "TCP6" => text.parse::<Ipv6Addr>().ok().map(IpAddr::V6),
            _ => None,
        }
    };
    let source = address(words.next()?)?;
    address(words.next()?)?;
    let source_port = port(words.next()?)?;
    port(words.next()?)?;
    match words.next() {
        None => Some(Some(SocketAddr::new(source, source_port))),
        Some(_) => None,
    }
}

/// Parses a port: digits only, without leading zeros.
fn port(text: &str) -> Option<u16> {
    let is_numeric = text.bytes().all(|byte| byte.is_ascii_digit());
    let is_canonical = text == "0" || !text.starts_with('0');
    text.parse().ok().filter(|_| is_numeric && is_canonical)
}

fn parse_v2(bytes: &[u8]) -> Option<ProxyHeader> {
    let (fixed, rest) = bytes.split_first_chunk::<V2_FIXED_BYTES>()?;
    let [.., version, family, high, low] = *fixed;
    let length = usize::from(u16::from_be_bytes([high, low]));
    let is_local = match version {
        V2_LOCAL => true,
        V2_PROXY => false,
        _ => return None,
    };
    let (family, transport) = (family >> 4, family & 0xf);
    // Unassigned values must be rejected, but LOCAL ignores this byte.
    if !is_local && (family > V2_UNIX || transport > V2_DATAGRAM) {
        return None;
    }
    // The length has 16 bits, which limits what is buffered. TLVs are skipped.
    let Some(rest) = rest.get(..length) else {
        return Some(ProxyHeader::Partial);
    };
    let source = match family {
        _ if is_local || transport == V2_UNSPECIFIED => None,
        V2_IPV4 => Some(v2_source::<4, 12>(rest)?),
        V2_IPV6 => Some(v2_source::<16, 36>(rest)?),
        // A Unix path is not a client address, so the connection's peer address is used.
        _ => None,
    };
    let bytes = V2_FIXED_BYTES + length;
    Some(ProxyHeader::Complete { source, bytes })
}

/// Reads the source from an address block of `ALL` bytes whose IP addresses have `IP` bytes each.
fn v2_source<const IP: usize, const ALL: usize>(rest: &[u8]) -> Option<SocketAddr>
where
    IpAddr: From<[u8; IP]>,
{
    let addresses = rest.first_chunk::<ALL>()?;
    let ip = *addresses.first_chunk::<IP>()?;
    let port = [addresses[2 * IP], addresses[2 * IP + 1]];
    Some(SocketAddr::new(ip.into(), u16::from_be_bytes(port)))
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    fn v1_header(source: SocketAddr, to: SocketAddr) -> Vec<u8> {
        let family = if source.is_ipv4() { "TCP4" } else { "TCP6" };
        let (ip, to_ip) = (source.ip(), to.ip());
        format!(
            "PROXY {family} {ip} {to_ip} {} {}\r\n",
            source.port(),
            to.port()
        )
        .into_bytes()
    }

    fn v2_header(source: SocketAddr, to: SocketAddr, extra: &[u8]) -> Vec<u8> {
        let mut rest = Vec::new();
        for address in [source, to] {
            match address.ip() {
                IpAddr::V4(ip) => rest.extend(ip.octets()),
                IpAddr::V6(ip) => rest.extend(ip.octets()),
            }
        }
        rest.extend(source.port().to_be_bytes());
        rest.extend(to.port().to_be_bytes());
        rest.extend(extra);
        let mut header = V2_SIGNATURE.to_vec();
        header.extend([0x21, if source.is_ipv4() { 0x11 } else { 0x21 }]);
        header.extend(u16::try_from(rest.len()).unwrap().to_be_bytes());
        header.extend(rest);
        header
    }

    fn pair() -> impl Strategy<Value = (SocketAddr, SocketAddr)> {
        let v4 = (any::<[u8; 4]>(), any::<[u8; 4]>(), any::<(u16, u16)>());
        let v6 = (any::<[u8; 16]>(), any::<[u8; 16]>(), any::<(u16, u16)>());
        prop_oneof![
            v4.prop_map(|(a, b, (p, q))| ((a, p).into(), (b, q).into())),
            v6.prop_map(|(a, b, (p, q))| ((a, p).into(), (b, q).into())),
        ]
    }

    proptest! {
        #[test]
        fn parses_headers_at_any_fragmentation(
            addresses in pair(),
            extra in proptest::collection::vec(any::<u8>(), 0..50),
            tail in proptest::collection::vec(any::<u8>(), 0..20),
        ) {
            let (source, to) = addresses;
            for header in [v1_header(source, to), v2_header(source, to, &extra)] {
                for length in 0..header.len() {
                    prop_assert_eq!(parse_header(&header[..length]), ProxyHeader::Partial);
                }
                let bytes = header.len();
                let whole = [header, tail.clone()].concat();
                let expected = ProxyHeader::Complete { source: Some(source), bytes };
                prop_assert_eq!(parse_header(&whole), expected);
            }
        }

        #[test]
        fn arbitrary_bytes_never_panic_or_wait_forever(
            prefix in 0_usize..3,
            bytes in proptest::collection::vec(any::<u8>(), 0..200),
        ) {
            let prefix: &[u8] = [b"".as_slice(), V1_PREFIX, V2_SIGNATURE][prefix];
            let mut bytes = [prefix, &bytes].concat();
            parse_header(&bytes);
            // This many bytes are enough to decide, whatever the prefix.
            bytes.resize(V2_FIXED_BYTES + usize::from(u16::MAX), b'x');
            prop_assert_ne!(parse_header(&bytes), ProxyHeader::Partial);
        }
    }

    #[test]
    fn rejects_malformed_headers() {
        for line in [
            "PROXY TCP4 1.2.3.4 5.6.7.8 1 2 3\r\n",
            "PROXY TCP4 1.2.3.4 5.6.7.8 1\r\n",
            "PROXY TCP4  1.2.3.4 5.6.7.8 1 2\r\n",
            "PROXY TCP4 1.2.3.4 5.6.7.8 01 2\r\n",
            "PROXY TCP4 1.2.3.4 5.6.7.8 +1 2\r\n",
            "PROXY TCP4 1.2.3.4 5.6.7.8 1 65536\r\n",
            "PROXY TCP4 ::1 ::1 1 2\r\n",
            "PROXY TCP6 1.2.3.4 5.6.7.8 1 2\r\n",
            "PROXY UDP4 1.2.3.4 5.6.7.8 1 2\r\n",
            "PROXY tcp4 1.2.3.4 5.6.7.8 1 2\r\n",
            "PROXY \r\n",
        ] {
            assert_eq!(
                parse_header(line.as_bytes()),
                ProxyHeader::Malformed,
                "{line:?}"
            );
        }
        let long = format!("PROXY UNKNOWN {}", "x".repeat(V1_BYTES_MAX));
        assert_eq!(parse_header(long.as_bytes()), ProxyHeader::Malformed);
        let header = v2_header(
            "1.2.3.4:5".parse().unwrap(),
            "6.7.8.9:1".parse().unwrap(),
            &[],
        );
        // Version 3, command 2, an unassigned family, an unassigned transport, and truncated
        // addresses.
        for (at, value) in [(12, 0x31), (12, 0x22), (13, 0x41), (13, 0x13), (15, 11)] {
            let mut header = header.clone();
            header[at] = value;
            assert_eq!(
                parse_header(&header),
                ProxyHeader::Malformed,
                "{at} {value}"
            );
        }
    }

    #[test]
    fn every_assigned_family_is_accepted_at_every_length() {
        let v4: SocketAddr = "192.0.2.1:4711".parse().unwrap();
        let v6: SocketAddr = "[2001:db8::1]:4711".parse().unwrap();
        for (family, written, source) in [
            (0x11, v4, Some(v4)),
            (0x12, v4, Some(v4)),
            (0x21, v6, Some(v6)),
            (0x22, v6, Some(v6)),
            (0x31, v6, None),
            (0x32, v6, None),
            (0x00, v6, None),
            (0x01, v6, None),
            (0x10, v4, None),
        ] {
            for length in [216, 5_000, usize::from(u16::MAX)] {
                let addresses = if written.is_ipv4() { 12 } else { 36 };
                let mut header = v2_header(written, written, &vec![0; length - addresses]);
                header[13] = family;
                let bytes = header.len();
                assert_eq!(
                    parse_header(&header),
                    ProxyHeader::Complete { source, bytes }
                );
                assert_eq!(parse_header(&header[..bytes - 1]), ProxyHeader::Partial);
            }
        }
    }

    #[test]
    fn accepts_headers_without_a_source() {
        let unknown = b"PROXY UNKNOWN ffff::1 whatever\r\n";
        let bytes = unknown.len();
        let local_command = ProxyHeader::Complete {
            source: None,
            bytes,
        };
        assert_eq!(parse_header(unknown), local_command);
        let mut local = V2_SIGNATURE.to_vec();
        local.extend([0x20, 0, 0, 0]);
        let local_command = ProxyHeader::Complete {
            source: None,
            bytes: 16,
        };
        assert_eq!(parse_header(&local), local_command);
        for other in [
            "GET / HTTP/1.1\r\n",
            "PRI * HTTP/2.0\r\n",
            "PROPFIND /",
            "\r\n\r\nG",
        ] {
            assert_eq!(
                parse_header(other.as_bytes()),
                ProxyHeader::Absent,
                "{other:?}"
            );
        }
    }
}
