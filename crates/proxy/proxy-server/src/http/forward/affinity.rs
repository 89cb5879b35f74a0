//! Session affinity: the hash key that sends related requests to the same endpoint.
//!
//! Evaluates a route's hash policies as Envoy's `HashPolicyImpl` does, and generates a cookie for
//! clients that have none. The balancer picks the endpoint.

use std::io::{Cursor, Write as _};
use std::net::IpAddr;

use http::HeaderValue;
use http_head::{HeaderList, Token, Value};
use proxy_balance::hash;
use proxy_config::compiled::{Balance, Cluster, HashOn, HashPolicy, NewCookie};
use rand::{Rng, RngExt as _};
use smallvec::SmallVec;

use crate::http::request::forwarded::X_FORWARDED_FOR;

/// The maximum length of an IP address as text.
const ADDRESS_BYTES_MAX: usize = 48;

/// The result of evaluating the hash policies for a request.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub(super) struct Affinity {
    /// `None` if no policy produced a hash.
    pub(super) key: Option<u64>,
    /// The `Set-Cookie` value for a newly generated affinity cookie.
    pub(super) cookie: Option<HeaderValue>,
}

/// The parts of a request that can be hashed.
#[derive(Debug, Clone, Copy)]
pub(super) struct HashInput<'a> {
    /// The headers as the client sent them.
    pub(super) received: &'a HeaderList,
    /// The headers after filters and header edits.
    pub(super) forwarded: &'a HeaderList,
    /// The names that header edits set, even if the value came out empty.
    pub(super) overwritten: &'a [&'a str],
    /// Includes the leading `?`; empty if there is no query.
    pub(super) query: &'a str,
    /// The IP address of the downstream peer.
    pub(super) peer: &'a str,
    pub(super) client: IpAddr,
}

impl Affinity {
    /// The affinity of a request to `cluster`. It is empty unless the cluster's balancer hashes.
    pub(super) fn for_cluster(
        cluster: &Cluster,
        policies: &[HashPolicy],
        input: &HashInput<'_>,
        rng: &mut impl Rng,
    ) -> Self {
        match cluster.balance {
            Balance::IpHash => Self {
                key: Some(address_key(input.client)),
                cookie: None,
            },
            Balance::RingHash | Balance::Maglev => Self::from_policies(policies, input, rng),
            _ => Self::default(),
        }
    }

    fn from_policies(policies: &[HashPolicy], input: &HashInput<'_>, rng: &mut impl Rng) -> Self {
        let mut affinity = Self::default();
        for policy in policies {
            let policy_hash = match &policy.on {
                HashOn::Header(name) => input.header(name),
                HashOn::SourceIp => Some(address_key(input.client)),
                HashOn::QueryParameter(name) => input.query_parameter(name),
                HashOn::Cookie { name, new } => match (cookie(input.received, name), new) {
                    (Some(value), _) => Some(hash(value, 0)),
                    (None, Some(new)) => affinity.generate_cookie(name, new, rng),
                    (None, None) => None,
                },
            };
            if let Some(policy_hash) = policy_hash {
                let previous = affinity.key.unwrap_or_default();
                affinity.key = Some(previous.rotate_left(1) ^ policy_hash);
            }
            if policy.terminal && affinity.key.is_some() {
                break;
            }
        }
        affinity
    }

    fn generate_cookie(&mut self, name: &str, new: &NewCookie, rng: &mut impl Rng) -> Option<u64> {
        // At most one cookie is generated per response.
        if self.cookie.is_some() {
            return None;
        }
        let value = format!("{:016x}", rng.random::<u64>());
        self.cookie = Some(HeaderValue::try_from(new.header(name, &value).into_bytes()).ok()?);
        Some(hash(value.as_bytes(), 0))
    }
}

impl HashInput<'_> {
    /// Sorts multiple values, because intermediaries may reorder them.
    fn header(&self, name: &str) -> Option<u64> {
        // A header that the config removes is hashed as received: the policy cannot mean anything
        // else.
        let is_forwarded = self.forwarded.contains_key(name) || self.overwritten.contains(&name);
        let headers = match is_forwarded {
            true => self.forwarded,
            false => self.received,
        };
        let values = headers.get_all(name);
        let mut values: SmallVec<&[u8], 4> = values.map(Value::as_bytes).collect();
        if name == X_FORWARDED_FOR {
            // The key must not depend on which of several proxies a client came through.
            let peer = self.peer.as_bytes();
            let last = values.pop().unwrap_or(peer);
            let before_peer = last
                .strip_suffix(peer)
                .and_then(|it| it.strip_suffix(b", "));
            values.push(before_peer.unwrap_or(last));
        }
        if values.is_empty() {
            return None;
        }
        values.sort_unstable();
        Some(values.iter().fold(0, |seed, value| hash(value, seed)))
    }

    fn query_parameter(&self, name: &str) -> Option<u64> {
        let query = self.query.strip_prefix('?')?;
        let value = query.split('&').find_map(|pair| {
            let (key, value) = pair.split_once('=').unwrap_or((pair, ""));
            (key == name).then_some(value)
        })?;
        Some(hash(value.as_bytes(), 0))
    }
}

/// The unquoted value of the first cookie with this name.
pub(super) fn cookie<'h>(headers: &'h HeaderList, name: &str) -> Option<&'h [u8]> {
    let lists = headers.get_all(Token::Cookie);
    let mut pairs = lists.flat_map(|list| list.as_bytes().split(|byte| *byte == b';'));
    let value = pairs.find_map(|pair| {
        let pair = pair.trim_ascii();
        let value = pair.strip_prefix(name.as_bytes())?;
        value.strip_prefix(b"=")
    })?;
    let unquoted = value
        .strip_prefix(b"\"")
        .and_then(|v| v.strip_suffix(b"\""));
    Some(unquoted.unwrap_or(value))
}

/// The hash key of an address. Like Envoy, it hashes the textual form.
pub(crate) fn address_key(address: IpAddr) -> u64 {
    let mut text = Cursor::new([0; ADDRESS_BYTES_MAX]);
    write!(text, "{}", address.to_canonical()).expect("the buffer fits any IP address");
    let length = usize::try_from(text.position()).unwrap_or_default();
    hash(&text.get_ref()[..length], 0)
}

/// Fuzz target: cookie and query values are substrings of the input, and a client cannot override
/// the address that a trusted proxy appended.
#[cfg(any(test, fuzzing))]
pub(crate) fn check_client_identity(bytes: &[u8]) {
    let mut headers = HeaderList::new();
    let lines = bytes.split(|byte| *byte == b'\n');
    for value in lines.filter_map(|line| HeaderValue::from_bytes(line).ok()) {
        headers.append(Token::Cookie, value.clone());
        headers.append(Token::XForwardedFor, value);
    }
    headers.append(Token::XForwardedFor, HeaderValue::from_static("192.0.2.7"));
    let input = HashInput {
        received: &headers,
        forwarded: &headers,
        overwritten: &[],
        query: &String::from_utf8_lossy(bytes),
        peer: "10.0.0.1",
        client: [10, 0, 0, 1].into(),
    };
    assert!(cookie(&headers, "id").is_none_or(|it| !it.contains(&b';')));
    assert!(input.query_parameter("id").is_none() || input.query.contains("id"));
    let client = |hops| {
        let policy = proxy_config::compiled::ForwardingPolicy {
            proxies: None,
            hops,
            removes_untrusted: true,
            appends_peer: true,
        };
        let lists = headers.get_all(Token::XForwardedFor);
        policy.client(lists.map(Value::as_bytes))
    };
    assert_eq!(client(1), Some([192, 0, 2, 7].into()));
    assert!(client(2).is_none_or(|it| it == it.to_canonical()));
}

#[cfg(test)]
mod tests;
