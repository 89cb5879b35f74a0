//! Predicts the hash key of a hypothetical request, for `skein explain`.

use std::net::IpAddr;

use http::{HeaderName, HeaderValue, header};
use http_head::HeaderList;
use proxy_config::compiled::{Balance, Cluster};

use super::affinity::{Affinity, HashInput};

const HASHES_ADDRESS: &str = "the key depends on the client address, which is unknown here";
const HASHES_NEW_COOKIE: &str = "the key depends on a randomly generated cookie";
const NOTHING_TO_HASH: &str = "no hash policy matches the request, so the endpoint is random";
const HASHES_EDITED_HEADER: &str = "the key depends on a header that the config edits";
const MALFORMED: &str = "a header is malformed";

/// The key that `cluster` would hash `request` by, or why it cannot be predicted. `None` stands for
/// a TCP or UDP client, which is hashed by its address alone.
pub(crate) fn explain_hash_key(
    cluster: &Cluster,
    request: Option<&proxy_inspect::explain::HashInput<'_>>,
) -> Result<u64, &'static str> {
    let request = request.ok_or(HASHES_ADDRESS)?;
    if request.hashes_mutated_header && cluster.balance != Balance::IpHash {
        return Err(HASHES_EDITED_HEADER);
    }
    let headers = header_map(request).ok_or(MALFORMED)?;
    let query = format!("?{}", request.query);
    // The peer is unknown. It is irrelevant if two different peers produce the same key.
    let [first, second] = [1, 2].map(|last| {
        let peer = IpAddr::from([192, 0, 2, last]);
        let input = HashInput {
            received: &headers,
            forwarded: &headers,
            overwritten: &[],
            query: &query,
            peer: &peer.to_string(),
            client: request.client.unwrap_or(peer),
        };
        Affinity::for_cluster(cluster, request.policies, &input, &mut rand::rng())
    });
    if first.cookie.is_some() {
        return Err(HASHES_NEW_COOKIE);
    }
    if first.key != second.key {
        return Err(HASHES_ADDRESS);
    }
    first.key.ok_or(NOTHING_TO_HASH)
}

/// `None` if a header is invalid.
fn header_map(request: &proxy_inspect::explain::HashInput<'_>) -> Option<HeaderList> {
    let mut headers = HeaderList::new();
    for (name, value) in request.headers {
        let name = HeaderName::from_bytes(name.as_bytes()).ok()?;
        let value = HeaderValue::from_bytes(value.as_bytes()).ok()?;
        headers.append(name, value);
    }
    let host = HeaderValue::from_str(request.host).ok()?;
    headers.insert(header::HOST, host);
    Some(headers)
}
