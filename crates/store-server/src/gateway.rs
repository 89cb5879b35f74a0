//! etcd's JSON interface and its HTTP pages, beside gRPC on the client port.
//!
//! Owns which path is answered by what. A JSON call is made into the gRPC call that it stands for
//! and goes through the very services that gRPC's clients use; no message has code of its own here.
//! Never stands in a gRPC call's way: it is asked only for paths that no gRPC service has.

mod body;
mod call;
mod error;
#[cfg(any(test, fuzzing))]
pub(crate) mod fuzz;
mod pages;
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

pub use self::pages::MetricsText;
pub(crate) use self::pages::Pages;

/// `services`, and for all other paths the gateway to them.
pub(crate) fn with_gateway(
    services: GuardedServices,
    calls: &CallMetrics,
    pages: Pages,
) -> Arc<dyn Handler> {
    Arc::new(Gateway(Arc::new(Shared {
        methods: Methods::all(),
        counted: calls.counting(services.clone()),
        services,
        pages,
    })))
}

struct Gateway(Arc<Shared>);

struct Shared {
    methods: Methods,
    services: GuardedServices,
    /// The same services. As in etcd, a JSON call counts as the gRPC call that it stands for.
    counted: Arc<dyn Handler>,
    pages: Pages,
}

impl Handler for Gateway {
    fn handle(&self, call: Call) -> Answering {
        if is_grpc_over_http2(&call) && self.0.services.contains(&call) {
            return self.0.counted.handle(call);
        }
        let shared = Arc::clone(&self.0);
        Box::pin(async move { shared.handle_http(call).await })
    }
}

impl Shared {
    async fn handle_http(&self, request: http::Request<Body>) -> http::Response<Body> {
        let path = request.uri().path();
        if is_grpc(request.headers()) {
            return Status::unimplemented(format!("skein: there is no method {path}")).into_http();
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
        // Only browsers say it. A page of any site could write here with the rights of whoever
        // looks at it: such calls need no permission of ours to be sent.
        if request.headers().contains_key(http::header::ORIGIN) {
            return error::cross_origin();
        }
        let services = InProcess(Arc::clone(&self.counted));
        call::call(services, method.clone(), request).await
    }
}

/// As gRPC's clients do, and no web page can without being asked first: what a form or a script sends over
/// HTTP/1.1 would write here with the rights of whoever looks at that page.
fn is_grpc_over_http2(call: &Call) -> bool {
    call.version() == http::Version::HTTP_2 && is_grpc(call.headers())
}

fn is_grpc(headers: &http::HeaderMap) -> bool {
    let content_type = headers.get(http::header::CONTENT_TYPE);
    content_type.is_some_and(|kind| kind.as_bytes().starts_with(b"application/grpc"))
}

#[cfg(test)]
mod tests;
