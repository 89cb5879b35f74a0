//! The key of a request that is only asked about.
//!
//! Owns whether it can be known beforehand. Never hashes: `affinity` does, as for one that came.

use http::{HeaderMap, HeaderName, HeaderValue, header};
use proxy_config::Hashable;
use proxy_config::compiled::{Balance, Cluster};

use super::affinity::{Affinity, Subject};

const BY_ADDRESS: &str = "the client's address is hashed, which is not known here";
const BY_NEW_COOKIE: &str = "a cookie would be made at random, and is hashed";
const BY_NOTHING: &str = "the request has nothing of what is hashed, so one is drawn at random";
const BY_CHANGED: &str = "a header is hashed that is changed on its way";
const MALFORMED: &str = "a header is malformed";

/// The key that `cluster` would choose by, or why that is not known. Without a request it is asked
/// for a connection, which is known by its address alone.
pub(crate) fn foreseen_key(
    cluster: &Cluster,
    request: Option<&Hashable<'_>>,
) -> Result<u64, &'static str> {
    let request = request.ok_or(BY_ADDRESS)?;
    if request.is_changed && cluster.balance != Balance::IpHash {
        return Err(BY_CHANGED);
    }
    let headers = header_map(request).ok_or(MALFORMED)?;
    let query = format!("?{}", request.query);
    // The peer is not known: it plays no part if two different ones have the same key.
    let [one, other] = ["192.0.2.1", "192.0.2.2"].map(|peer| {
        let subject = Subject {
            headers: &headers,
            edited: &headers,
            set: &[],
            query: &query,
            peer,
            trusted_hops: request.trusted_hops,
        };
        Affinity::of(cluster, request.policies, &subject, &mut rand::rng())
    });
    if one.cookie.is_some() {
        return Err(BY_NEW_COOKIE);
    }
    if one.key != other.key {
        return Err(BY_ADDRESS);
    }
    one.key.ok_or(BY_NOTHING)
}

/// The headers as they would come; `None`: they could not.
fn header_map(request: &Hashable<'_>) -> Option<HeaderMap> {
    let mut headers = HeaderMap::new();
    for (name, value) in request.headers {
        let name = HeaderName::from_bytes(name.as_bytes()).ok()?;
        let value = HeaderValue::from_bytes(value.as_bytes()).ok()?;
        headers.try_append(name, value).ok()?;
    }
    let host = HeaderValue::from_str(request.host).ok()?;
    headers.try_insert(header::HOST, host).ok()?;
    Some(headers)
}
