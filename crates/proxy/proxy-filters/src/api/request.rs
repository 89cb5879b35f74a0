//! A request as filters see it.

use std::cell::RefMut;
use std::net::{IpAddr, SocketAddr};
use std::rc::Rc;

use http::{HeaderName, Method, Version};
use http_head::HeaderList;
use proxy_config::Conditions;
use proxy_config::compiled::{ResourceName, Route};
use tls::{Negotiated, PeerIdentity};
use tokio::time::Instant;

use super::body::BodyChunk;
use super::log::FilterLog;

/// The claims of a verified token.
pub type Claims = serde_json::Map<String, serde_json::Value>;

/// A routed request, with the edits of earlier filters. An edit does not route it again.
pub trait Request {
    /// The method.
    fn method(&self) -> &Method;

    /// The client's HTTP version.
    fn version(&self) -> Version;

    /// `http` or `https`: what the client used towards the first trusted proxy.
    fn scheme(&self) -> &'static str;

    /// The host, including any port.
    fn host(&self) -> &str;

    /// The normalized path that routes match, without the query.
    fn path(&self) -> &str;

    /// The path as it is forwarded, with the client's escapes and before the route's rewrite.
    fn forwarded_path(&self) -> &str;

    /// The query with its leading `?`; empty if there is none.
    fn query(&self) -> &str;

    /// Changes the method, host or path.
    fn edit(&mut self, edit: RequestEdit<'_>) -> Result<(), InvalidEdit>;

    /// The headers, without the forwarded headers that the listener removes. Use
    /// [`Request::client_ip`] and [`Request::scheme`] instead of parsing the others.
    fn headers(&self) -> &HeaderList;

    /// The headers, for editing. The first call copies them. A header that is set here reaches the
    /// upstream even if the client lists it in `Connection`. Edits to `Host`, `X-Request-Id` and the
    /// framing have no effect.
    fn headers_mut(&mut self) -> &mut HeaderList;

    /// Removes a header, and any that imitate it with `_` for `-`. Call this before setting a
    /// header that the upstream trusts. It copies nothing if there is no such header.
    fn remove_header(&mut self, name: &HeaderName);

    /// Whether the request meets `conditions`, evaluated as for a route.
    fn matches(&self, conditions: &Conditions) -> bool;

    /// Whether this is a gRPC call.
    fn is_grpc(&self) -> bool;

    /// The length of the body, 0 if there is none; `None` if it is unknown.
    fn body_length(&self) -> Option<u64>;

    /// The start of the body as the client sent it, if a filter has asked for it. It may be longer
    /// than was asked for.
    fn body_prefix(&self) -> Option<&BodyChunk>;

    /// The client's address, behind any trusted proxies. IPv4 is never mapped into IPv6.
    fn client_ip(&self) -> IpAddr;

    /// The address of the connection's peer, or the one in its PROXY header.
    fn peer_address(&self) -> SocketAddr;

    /// The address that the listener is bound to.
    fn local_address(&self) -> SocketAddr;

    /// Whether the connection uses TLS.
    fn is_tls(&self) -> bool;

    /// A number that no other connection to this process has.
    fn connection_id(&self) -> Option<u64> {
        None
    }

    /// The server name (SNI) and the version of the connection's TLS session.
    fn tls_parameters(&self) -> Option<&Negotiated> {
        None
    }

    /// The identity in the client's verified certificate, if it presented one.
    fn peer_identity(&self) -> Option<&PeerIdentity>;

    /// The route.
    fn route(&self) -> &Route;

    /// The cluster, once it has been chosen.
    fn cluster(&self) -> Option<&ResourceName>;

    /// The value of `X-Request-Id`.
    fn id(&self) -> &str;

    /// When the request head arrived.
    fn started(&self) -> Instant;

    /// The claims of the token that an earlier filter verified.
    fn claims(&self) -> Option<&Rc<Claims>>;

    /// Makes verified claims available to later filters.
    fn set_claims(&mut self, claims: Rc<Claims>);

    /// The filters' part of the access log. Do not hold it across an `await`.
    fn log(&self) -> RefMut<'_, FilterLog>;
}

/// A change to a request's method or target.
#[derive(Debug, Clone, Copy)]
pub enum RequestEdit<'a> {
    /// A new method. It cannot change to or from HEAD or CONNECT, whose responses are framed
    /// differently.
    Method(&'a str),
    /// A new host, with an optional port.
    Host(&'a str),
    /// A new path, with an optional query. A changed path takes the place of the route's rewrite.
    PathAndQuery(&'a str),
}

/// The value of a [`RequestEdit`] is not allowed.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
#[error("the method, host or path is invalid")]
pub struct InvalidEdit;
