//! A join token and its text form.
//!
//! The text is `skein1_` and the lower-case base32hex of these bytes: the total length (2), the
//! root's fingerprint (32), the id (8), the secret (16), the servers, any [`Provisioning`] as JSON,
//! and a CRC-32 (4). The length and the checksum tell a truncated token from a mistyped one before
//! any server is contacted.

mod plan;

use std::fmt;
use std::net::{IpAddr, SocketAddr};
use std::str::FromStr;

use control_api::identity as api;
use data_encoding::BASE32_DNSSEC as BASE32;
use model::HostPort;

pub use self::plan::{FoundingPlan, PlannedToken, Provisioning};
use crate::id::TokenId;
use crate::key::Fingerprint;

const PREFIX: &str = model::credential::TOKEN_PREFIX;
/// One block of base32, which contains the length.
const HEAD_CHARS: usize = 8;
const CHECKSUM_BYTES: usize = 4;

const TAG_NAME: u8 = 0;
const TAG_IPV4: u8 = 4;
const TAG_IPV6: u8 = 6;
const TAG_PROVISIONING: u8 = 16;

/// Why text is not a token. No message quotes the text, which may contain the secret.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
pub enum ParseTokenError {
    /// It does not start with `skein1_`.
    #[error(
        "this is not a token, which starts with `skein1_`; create one with `skein token create`"
    )]
    NotAToken,
    /// Its end is missing.
    #[error("the token is truncated; copy all of it, as one word")]
    Truncated,
    /// A character is wrong, or there are too many.
    #[error("the token is damaged (its checksum does not match); copy it again")]
    Damaged,
}

/// The secret of a token, which `Debug` does not show.
#[derive(Clone, PartialEq, Eq)]
pub struct TokenSecret(pub [u8; 16]);

impl fmt::Debug for TokenSecret {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("TokenSecret(..)")
    }
}

/// What a machine needs to find a mesh, verify it and join it. There is no `Display`, so that it
/// cannot be logged by accident.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Token {
    /// The client addresses of servers.
    pub servers: Vec<HostPort>,
    /// The root that was active when the token was created, or the trust anchor.
    pub root: Fingerprint,
    /// The public id.
    pub id: TokenId,
    /// The secret.
    pub secret: TokenSecret,
    /// Set if the token was made before its mesh.
    pub provisioning: Option<Provisioning>,
}

impl Token {
    /// The number of server addresses that a token carries.
    pub const SERVERS_MAX: usize = 7;

    /// Generates a token that names the first few of `servers`.
    pub fn generate(servers: impl IntoIterator<Item = HostPort>, root: Fingerprint) -> Self {
        Self {
            servers: servers.into_iter().take(Self::SERVERS_MAX).collect(),
            root,
            id: TokenId::generate(),
            secret: TokenSecret(rand::random()),
            provisioning: None,
        }
    }

    /// The part to send to a server, once that has been verified.
    pub fn proof(&self) -> api::TokenProof {
        api::TokenProof {
            id: self.id.to_string(),
            secret: self.secret.0.to_vec().into(),
        }
    }

    /// The text form, which contains the secret.
    pub fn encode(&self) -> String {
        let mut bytes = vec![0, 0];
        bytes.extend(self.root.0);
        bytes.extend(self.id.0.to_be_bytes());
        bytes.extend(self.secret.0);
        for server in self.servers.iter().take(Self::SERVERS_MAX) {
            encode_address(server, &mut bytes);
        }
        if let Some(provisioning) = &self.provisioning {
            bytes.push(TAG_PROVISIONING);
            bytes.extend(serde_json::to_vec(provisioning).expect("the plan is plain JSON"));
        }
        let length = (bytes.len() + CHECKSUM_BYTES) as u16;
        bytes[..2].copy_from_slice(&length.to_be_bytes());
        bytes.extend(crc32fast::hash(&bytes).to_be_bytes());
        format!("{PREFIX}{}", BASE32.encode(&bytes))
    }

    fn decode(bytes: &[u8]) -> Option<Self> {
        let (mut rest, checksum) = bytes.split_last_chunk::<CHECKSUM_BYTES>()?;
        if crc32fast::hash(rest) != u32::from_be_bytes(*checksum) {
            return None;
        }
        let length = u16::from_be_bytes(take(&mut rest)?);
        let mut token = Self {
            root: Fingerprint(take(&mut rest)?),
            id: TokenId(u64::from_be_bytes(take(&mut rest)?)),
            secret: TokenSecret(take(&mut rest)?),
            servers: Vec::new(),
            provisioning: None,
        };
        while !rest.is_empty() {
            if let [TAG_PROVISIONING, json @ ..] = rest {
                token.provisioning = Some(serde_json::from_slice(json).ok()?);
                break;
            }
            token.servers.push(decode_address(&mut rest)?);
        }
        let is_valid =
            usize::from(length) == bytes.len() && token.servers.len() <= Self::SERVERS_MAX;
        is_valid.then_some(token)
    }
}

impl FromStr for Token {
    type Err = ParseTokenError;

    fn from_str(text: &str) -> Result<Self, ParseTokenError> {
        let text = text
            .trim_start_matches('\u{feff}')
            .trim()
            .strip_prefix(PREFIX);
        let text = text.ok_or(ParseTokenError::NotAToken)?.as_bytes();
        let bytes = BASE32.decode(text).ok();
        if let Some(token) = bytes.and_then(|bytes| Self::decode(&bytes)) {
            return Ok(token);
        }
        let head = text.get(..HEAD_CHARS).ok_or(ParseTokenError::Truncated)?;
        let head = BASE32.decode(head).map_err(|_| ParseTokenError::Damaged)?;
        let length = take(&mut &head[..]).map_or(0, u16::from_be_bytes);
        if text.len() < BASE32.encode_len(length.into()) {
            Err(ParseTokenError::Truncated)
        } else {
            Err(ParseTokenError::Damaged)
        }
    }
}

fn encode_address(address: &HostPort, out: &mut Vec<u8>) {
    match address {
        HostPort::Ip(SocketAddr::V4(address)) => {
            out.push(TAG_IPV4);
            out.extend(address.ip().octets());
        }
        HostPort::Ip(SocketAddr::V6(address)) => {
            out.push(TAG_IPV6);
            out.extend(address.ip().octets());
        }
        HostPort::Name(name, _) => {
            // A DNS name has fewer than 256 bytes.
            out.extend([TAG_NAME, name.len() as u8]);
            out.extend(name.as_bytes());
        }
    }
    out.extend(address.port().to_be_bytes());
}

fn decode_address(rest: &mut &[u8]) -> Option<HostPort> {
    let host = match take::<1>(rest)? {
        [TAG_IPV4] => model::Host::Ip(IpAddr::from(take::<4>(rest)?)),
        [TAG_IPV6] => model::Host::Ip(IpAddr::from(take::<16>(rest)?)),
        [TAG_NAME] => {
            let [length] = take(rest)?;
            let name = rest.split_off(..usize::from(length))?;
            str::from_utf8(name).ok()?.parse().ok()?
        }
        _ => return None,
    };
    Some(host.with_port(u16::from_be_bytes(take(rest)?)))
}

fn take<const N: usize>(rest: &mut &[u8]) -> Option<[u8; N]> {
    rest.split_off(..N)?.try_into().ok()
}

#[cfg(test)]
mod tests {
    use super::*;

    fn token() -> Token {
        let servers = [
            "10.0.0.1:2379",
            "[2001:db8::1]:2379",
            "m3.example.com:12379",
        ];
        Token {
            provisioning: None,
            servers: servers.map(|text| text.parse().unwrap()).into(),
            root: Fingerprint([7; 32]),
            id: TokenId(0xabc),
            secret: TokenSecret([9; 16]),
        }
    }

    #[test]
    fn a_token_is_one_word_and_round_trips() {
        let text = token().encode();
        assert!(
            text.bytes()
                .all(|byte| byte.is_ascii_alphanumeric() || byte == b'_')
        );
        assert_eq!(format!(" {text}\n").parse(), Ok(token()));
        assert!(format!("{:?}", token()).contains("TokenSecret(..)"));
    }

    #[test]
    fn every_truncation_and_every_typing_error_is_detected() {
        let text = token().encode();
        let parse = |text: &str| text.parse::<Token>().unwrap_err();
        for at in PREFIX.len()..text.len() {
            assert_eq!(parse(&text[..at]), ParseTokenError::Truncated, "{at}");
            for wrong in ["0", "v", "z", "é"] {
                let mut mistyped = text.clone();
                mistyped.replace_range(at..=at, wrong);
                if mistyped != text {
                    // An error in the length itself can look like a truncation.
                    let error = parse(&mistyped);
                    assert!(
                        error == ParseTokenError::Damaged || at < PREFIX.len() + 4,
                        "{at}"
                    );
                }
            }
        }
        assert_eq!(parse(&format!("{text}0")), ParseTokenError::Damaged);
        assert_eq!(parse(&text[1..]), ParseTokenError::NotAToken);
        assert_eq!(parse(""), ParseTokenError::NotAToken);
    }
}
