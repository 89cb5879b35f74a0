//! Route matching: the `match` field, its compiled conditions, and the index that finds the first
//! matching route.
//!
//! The cost of a lookup depends on the request, not on the number of routes. The exceptions are
//! routes that the index cannot distinguish: those that differ only in inverted conditions, parts or
//! client addresses, or share eight requirements (`bucket`), and expressions without a distinct
//! literal (`bucket::patterns`).
//! For a gRPC-Web call, the router also tries the routes with `match.grpc` one by one.

mod bucket;
pub(crate) mod conditions;
pub(crate) mod headers;
pub(crate) mod parts;
pub(crate) mod spec;
pub(crate) mod table;
pub(crate) mod value;

use std::net::IpAddr;

use headers::Headers;

/// A map with fixed hash keys. Request data is only looked up, never inserted, so clients cannot
/// cause collisions, and this crate uses no randomness.
pub(crate) type HashMap<K, V> =
    std::collections::HashMap<K, V, std::hash::BuildHasherDefault<std::hash::DefaultHasher>>;

/// The parts of a request that routes match on.
#[derive(Clone, Copy)]
pub struct RequestView<'a> {
    /// The host as the client sent it, including any port.
    pub host: &'a str,
    /// The path as `normalize_path` returns it, without the query.
    pub path: &'a str,
    /// The query as the client sent it, without its question mark; empty if there is none.
    pub query: &'a str,
    /// The method, in upper case.
    pub method: &'a str,
    /// The headers that routes may see.
    pub headers: &'a dyn Headers,
    /// The client's address, behind any trusted proxies. An unknown one is in no range.
    pub client: Option<IpAddr>,
}
