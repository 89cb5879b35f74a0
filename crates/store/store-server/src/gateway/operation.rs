//! What a request to the client port asks for, whether it arrives as gRPC or as JSON.
//!
//! A guard in front of the port decides by this, so that the gateway offers no way around it.

use std::sync::LazyLock;

use bytes::Bytes;
use rpc::{Answering, Call};
use tonic::Status;
use tonic::body::Body;
use tonic::codegen::http::{self, Method};

use super::pages::Page;
use super::routes::Methods;
use super::{body, error, is_grpc, keys, routes};
use crate::methods::MethodPolicy;
use crate::request::rejected;

/// The operation that a path of the client port names.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Operation<'a> {
    /// A gRPC method, which need not exist.
    Method {
        /// `/package.Service/Method`, or any path that is not a page.
        path: &'a str,
    },
    /// `/version`, which clients read before they log in; `/health`, `/livez`, `/readyz`, or a
    /// check below them.
    PublicPage,
    /// `/metrics`.
    MetricsPage,
}

impl<'a> Operation<'a> {
    /// The operation of `call`. Unlike [`Operation::at`], it distinguishes reads of keys.
    pub fn of(call: &'a Call) -> Self {
        let path = call.uri().path();
        if keys::is_key_path(path) && matches!(*call.method(), Method::GET | Method::HEAD) {
            return Self::at("/etcdserverpb.KV/Range");
        }
        Self::at(path)
    }

    /// The operation at `path`. The path of a key allows what a transaction does.
    pub fn at(path: &'a str) -> Self {
        if keys::is_key_path(path) {
            return Self::at("/etcdserverpb.KV/Txn");
        }
        match Page::at(path) {
            Some(Page::Version | Page::Health | Page::Checks(_)) => return Self::PublicPage,
            Some(Page::Metrics) => return Self::MetricsPage,
            None => {}
        }
        let path = routes::method_at(path).unwrap_or(path);
        Self::Method { path }
    }

    /// How the method is treated. `None` for a page.
    pub fn policy(self) -> Option<MethodPolicy> {
        match self {
            Self::Method { path } => Some(MethodPolicy::at(path)),
            Self::PublicPage | Self::MetricsPage => None,
        }
    }
}

/// The response that rejects `call` with `status`, in the caller's protocol.
pub fn rejection(call: &Call, status: Status) -> http::Response<Body> {
    if keys::is_key_path(call.uri().path()) {
        keys::finish(call.method(), keys::key_error(&status))
    } else if is_grpc(call.headers()) {
        status.into_http()
    } else {
        error::from_status(&status)
    }
}

/// Like [`rejection`], and reports what `call` asked for to its observer.
pub fn reject(call: Call, status: Status) -> Answering {
    let response = rejection(&call, status.clone());
    Box::pin(async move {
        match is_grpc(call.headers()) {
            true => rejected::report(call, &status).await,
            false => rejected::report_with(call, &status, transcode_request).await,
        }
        response
    })
}

async fn transcode_request(call: Call) -> Option<Bytes> {
    static METHODS: LazyLock<Methods> = LazyLock::new(Methods::all);
    let (head, body) = call.into_parts();
    if keys::is_key_path(head.uri.path()) {
        return keys::describe(&head);
    }
    let method = METHODS.find(head.uri.path())?;
    let json = body::read_all(&head.headers, body).await.ok()?;
    let json = (json.len() <= rejected::MESSAGE_BYTES_MAX).then_some(json)?;
    method.request.to_protobuf(&json).ok()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn json_and_grpc_paths_name_the_same_operation() {
        let put = Operation::at("/etcdserverpb.KV/Put");
        let path = "/etcdserverpb.KV/Put";
        assert_eq!(put, Operation::Method { path });
        assert_eq!(Operation::at("/v3/kv/put"), put);
        assert_eq!(Operation::at("/v3beta/kv/put"), put);
        assert_eq!(Operation::at("/readyz/non_learner"), Operation::PublicPage);
        assert_eq!(Operation::at("/metrics"), Operation::MetricsPage);
        assert_eq!(Operation::at("*"), Operation::Method { path: "*" });
    }
}
