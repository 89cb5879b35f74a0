//! etcd's JSON gateway, HTTP pages and plain HTTP for keys, served next to gRPC on the client port.
//!
//! A JSON request is transcoded to the corresponding gRPC call and goes through the same services
//! as a gRPC client's, so no message needs its own code here. gRPC calls bypass the gateway.

mod body;
mod call;
mod error;
#[cfg(any(test, fuzzing))]
pub(crate) mod fuzz;
mod keys;
mod messages;
mod operation;
mod pages;
mod renderings;
mod routes;
mod transcode;

use std::sync::Arc;

use rpc::{Answering, Call, CallMetrics, Handler, InProcess};
use tonic::Status;
use tonic::body::Body;
use tonic::codegen::http;

use crate::auth::guard::GuardedServices;

use self::pages::Page;
use self::routes::Methods;

#[cfg(any(test, fuzzing))]
pub(crate) use self::keys::fuzz::requests as fuzz_key_requests;
pub(crate) use self::keys::{HttpKeys, KeyReader, ReadMetrics};
pub use self::keys::{
    KEYS_PATH, KeyQuery, KeyRead, KeyTarget, check_browser, is_key_path, key_error,
};
pub use self::operation::{Operation, reject, rejection};
pub use self::pages::MetricsText;
pub(crate) use self::pages::Pages;

/// Serves gRPC calls with `services`, and all other requests with the gateway.
pub(crate) fn with_gateway(
    services: GuardedServices,
    calls: &CallMetrics,
    pages: Pages,
    keys: HttpKeys,
) -> Arc<dyn Handler> {
    Arc::new(Gateway(Arc::new(Shared {
        methods: Methods::all(),
        counted: calls.counting(services.clone()),
        services,
        pages,
        keys,
    })))
}

struct Gateway(Arc<Shared>);

struct Shared {
    methods: Methods,
    services: GuardedServices,
    /// `services` with call metrics. As in etcd, a JSON request counts as its gRPC call.
    counted: Arc<dyn Handler>,
    pages: Pages,
    keys: HttpKeys,
}

impl Handler for Gateway {
    fn handle(&self, call: Call) -> Answering {
        if is_grpc_over_http2(&call) && self.0.services.contains(&call) {
            return self.0.counted.handle(call);
        }
        let shared = Arc::clone(&self.0);
        if is_key_path(call.uri().path()) {
            // A waiting request keeps its future, so that has neither a head nor the gateway's state.
            let call = Box::new(call);
            return Box::pin(async move { shared.keys.serve(&shared.counted, call).await });
        }
        Box::pin(async move { shared.handle_http(call).await })
    }
}

impl Shared {
    async fn handle_http(&self, request: http::Request<Body>) -> http::Response<Body> {
        let path = request.uri().path();
        if is_grpc(request.headers()) {
            return Status::unimplemented(format!("skein: unknown method {path}")).into_http();
        }
        if let Some(page) = Page::at(path) {
            return self.pages.serve(page, request).await;
        }
        let Some(method) = self.methods.find(path) else {
            return error::not_found(path);
        };
        if request.method() != http::Method::POST {
            return error::method_not_allowed("POST");
        }
        // Only browsers send `Origin`. These requests need no CORS preflight, so any web page could
        // otherwise write to the store with its visitor's access.
        if request.headers().contains_key(http::header::ORIGIN) {
            return error::cross_origin();
        }
        let services = InProcess(Arc::clone(&self.counted));
        call::call(
            services,
            method.clone(),
            request,
            &self.keys.reader.renderings,
        )
        .await
    }
}

/// A web page cannot send such a request without a CORS preflight. Accepting gRPC bodies from a
/// form or script would let any page write to the store with its visitor's access.
fn is_grpc_over_http2(call: &Call) -> bool {
    call.version() == http::Version::HTTP_2 && is_grpc(call.headers())
}

fn is_grpc(headers: &http::HeaderMap) -> bool {
    let content_type = rpc::header(headers, "content-type");
    content_type.is_some_and(|kind| kind.as_bytes().starts_with(b"application/grpc"))
}

#[cfg(test)]
mod tests;
