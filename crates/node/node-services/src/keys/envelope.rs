//! A call that a node makes for a service.
//!
//! It travels under the node's certificate, which on a server is root's. So it has a path of its own,
//! and a server that does not know that path refuses the call instead of running it as the node.

use std::sync::Arc;

use proxy_config::compiled::{ResourceName, is_dns_label};
use rpc::{Answering, Call, Handler, Revoked};
use tls::ClientIdentity;
use tonic::Status;
use tonic::codegen::http::{HeaderValue, Uri, Version};

const PATH: &str = "/skein.service.v1.Keys/Relay";
const SERVICE_HEADER: &str = "skein-relay-service";
const PATH_HEADER: &str = "skein-relay-path";
/// What applies only to the local connection. HTTP/2 forbids most of these (RFC 9113, 8.2.2).
const HOP_HEADERS: [&str; 8] = [
    "connection",
    "expect",
    "host",
    "keep-alive",
    "proxy-connection",
    "te",
    "transfer-encoding",
    "upgrade",
];

/// The call with which a node selects a server.
pub(super) const PROBE_PATH: &str = "/grpc.health.v1.Health/Check";
/// In the response to that call: the revision that the server has applied.
pub(super) const REVISION_HEADER: &str = "skein-relay-revision";

/// Opens the envelopes that arrive at the client port.
pub struct Envelopes {
    /// Gets the original call, with the unverified [`ResourceName`] among its extensions.
    pub relayed: Arc<dyn Handler>,
    pub others: Arc<dyn Handler>,
}

impl Handler for Envelopes {
    fn handle(&self, call: Call) -> Answering {
        if call.uri().path() != PATH {
            return self.others.handle(call);
        }
        match open(call) {
            Some(call) => self.relayed.handle(call),
            None => rpc::reject(Status::invalid_argument("skein: malformed relayed call")),
        }
    }

    fn revoked(&self, client: &ClientIdentity) -> Option<Revoked> {
        self.others.revoked(client)
    }
}

/// Wraps `call`, and replaces any envelope headers of the client's own.
pub(super) fn wrap(mut call: Call, service: &ResourceName) -> Call {
    // The server refuses an empty value.
    let value = |text: &str| HeaderValue::from_str(text).unwrap_or(HeaderValue::from_static(""));
    let path = value(call.uri().path_and_query().map_or("", |it| it.as_str()));
    let headers = call.headers_mut();
    headers.insert(PATH_HEADER, path);
    headers.insert(
        SERVICE_HEADER,
        value(&format!("{}/{}", service.namespace, service.name)),
    );
    for name in HOP_HEADERS {
        headers.remove(name);
    }
    *call.uri_mut() = format!("https://skein{PATH}")
        .parse()
        .expect("a constant URI");
    *call.version_mut() = Version::HTTP_2;
    call
}

fn open(mut call: Call) -> Option<Call> {
    let service = call.headers_mut().remove(SERVICE_HEADER)?;
    let (namespace, name) = service.to_str().ok()?.split_once('/')?;
    let path = call.headers_mut().remove(PATH_HEADER)?;
    *call.uri_mut() = Uri::try_from(path.as_bytes()).ok()?;
    call.extensions_mut().insert(ResourceName {
        namespace: namespace.into(),
        name: name.into(),
    });
    (is_dns_label(namespace) && is_dns_label(name)).then_some(call)
}
