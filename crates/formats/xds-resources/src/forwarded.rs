//! Forwarded headers. Envoy trusts all peers of a connection manager alike, so trusted proxies get
//! a filter chain of their own.

use proxy_config::compiled::{ForwardingPolicy, ORIGIN_HEADERS};
use serde_json::{Value, json};

use crate::json::{cidr, extension, merged};
use crate::regex;

const PREFIX: &str = "x-forwarded-";
const SEPARATOR: &str = "[^a-z0-9]";
const WRONG_SEPARATOR: &str = "[^a-z0-9-]";

/// The peers that one filter chain serves.
pub(crate) struct Peers {
    /// The `FilterChainMatch`; null for all other peers.
    pub(crate) matches: Value,
    /// The fields of their connection manager.
    pub(crate) settings: Value,
}

pub(crate) fn peers(policy: ForwardingPolicy<'_>) -> Vec<Peers> {
    let ForwardingPolicy {
        proxies,
        hops,
        removes_untrusted,
        // Envoy always does.
        appends_peer: _,
    } = policy;
    let by_hops = |hops: u32| json!({"use_remote_address": true, "xff_num_trusted_hops": hops});
    let peers = |matches, detection, is_trusted| {
        let removal = removes_untrusted.then(|| [removal(is_trusted)]);
        let settings = merged(
            detection,
            json!({"early_header_mutation_extensions": removal}),
        );
        Peers { matches, settings }
    };
    let Some(proxies) = proxies else {
        return vec![peers(Value::Null, by_hops(hops), hops > 0)];
    };
    let mut all = vec![peers(Value::Null, by_hops(0), false)];
    let mut ranges = Vec::new();
    for network in proxies.networks() {
        let half = |start: &str| json!({"address_prefix": start, "prefix_len": 1});
        // Envoy would reject a /0 as a duplicate of the other chain.
        match (network.prefix_len(), network.first_address().is_ipv4()) {
            (0, true) => ranges.extend(["0.0.0.0", "128.0.0.0"].map(half)),
            (0, false) => ranges.extend(["::", "8000::"].map(half)),
            _ => ranges.push(cidr(network)),
        }
    }
    if !ranges.is_empty() {
        let detection = if hops > 0 {
            by_hops(hops)
        } else {
            by_ranges(&ranges)
        };
        all.push(peers(
            json!({"source_prefix_ranges": ranges}),
            detection,
            true,
        ));
    }
    all
}

/// A `StringMatcher` for the forwarded headers with other punctuation than `-`.
pub(crate) fn misspelled() -> Value {
    let prefix = PREFIX.replace('-', SEPARATOR);
    let mut patterns = vec![format!("{prefix}.*{WRONG_SEPARATOR}.*")];
    for name in unprefixed().chain([&*format!("{PREFIX}.*")]) {
        for (index, _) in name.match_indices('-') {
            let parts = [&name[..index], &name[index + 1..]];
            patterns.push(
                parts
                    .map(|it| it.replace('-', SEPARATOR))
                    .join(WRONG_SEPARATOR),
            );
        }
    }
    regex::matcher(&patterns.join("|"))
}

fn by_ranges(ranges: &[Value]) -> Value {
    json!({"original_ip_detection_extensions": [extension(
        "envoy.http.original_ip_detection.xff",
        "http.original_ip_detection.xff.v3.XffConfig",
        json!({"xff_trusted_cidrs": {"cidrs": ranges}, "skip_xff_append": false}),
    )]})
}

/// Runs before Envoy routes the request and adds its own headers.
fn removal(is_trusted: bool) -> Value {
    let mut matchers = vec![misspelled()];
    if !is_trusted {
        // The listener's TLS settings decide about `x-forwarded-client-cert`.
        let (names, rest) = (
            Vec::from_iter(unprefixed()).join("|"),
            other_than("client-cert"),
        );
        matchers.push(regex::matcher(&format!("{names}|{PREFIX}{rest}")));
    }
    let remove = |matcher: &Value| json!({"remove_on_match": {"key_matcher": matcher}});
    extension(
        "envoy.http.early_header_mutation.header_mutation",
        "http.early_header_mutation.header_mutation.v3.HeaderMutation",
        json!({"mutations": matchers.iter().map(remove).collect::<Value>()}),
    )
}

fn unprefixed<'a>() -> impl Iterator<Item = &'a str> {
    ORIGIN_HEADERS
        .iter()
        .copied()
        .filter(|name| !name.starts_with(PREFIX))
}

/// An expression for every text but `word`. RE2 has no lookahead.
fn other_than(word: &str) -> String {
    let prepend = |rest: String, first: char| format!("(?:[^{first}].*|{first}{rest})?");
    word.chars().rev().fold(".+".to_owned(), prepend)
}
