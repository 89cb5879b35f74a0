//! What a request to the client port asks for, whether it arrives as gRPC or as JSON.
//!
//! A guard in front of the port decides by this, so that the gateway offers no way around it.

use rpc::Call;
use tonic::Status;
use tonic::body::Body;
use tonic::codegen::http;

use super::pages::Page;
use super::{error, is_grpc, routes};

/// The operation that a path of the client port names.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Operation<'a> {
    /// A gRPC method, which need not exist.
    Method {
        /// The full name, `package.Service`.
        service: &'a str,
        /// The method's name.
        name: &'a str,
    },
    /// `/health`, `/livez`, `/readyz`, or a check below them.
    HealthPage,
    /// `/version` or `/metrics`.
    InfoPage,
}

impl<'a> Operation<'a> {
    /// The operation at `path`.
    pub fn at(path: &'a str) -> Self {
        match Page::at(path) {
            Some(Page::Health | Page::Checks(_)) => return Self::HealthPage,
            Some(Page::Version | Page::Metrics) => return Self::InfoPage,
            None => {}
        }
        let grpc = || path.strip_prefix('/')?.rsplit_once('/');
        let (service, name) = routes::method_at(path).or_else(grpc).unwrap_or_default();
        Self::Method { service, name }
    }
}

/// The response that rejects `call` with `status`, in the caller's protocol.
pub fn rejection(call: &Call, status: Status) -> http::Response<Body> {
    if is_grpc(call.headers()) {
        status.into_http()
    } else {
        error::from_status(&status)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn json_and_grpc_paths_name_the_same_operation() {
        let put = Operation::at("/etcdserverpb.KV/Put");
        let (service, name) = ("etcdserverpb.KV", "Put");
        assert_eq!(put, Operation::Method { service, name });
        assert_eq!(Operation::at("/v3/kv/put"), put);
        assert_eq!(Operation::at("/v3beta/kv/put"), put);
        assert_eq!(Operation::at("/readyz/non_learner"), Operation::HealthPage);
        assert_eq!(Operation::at("/metrics"), Operation::InfoPage);
        let (service, name) = ("", "");
        assert_eq!(Operation::at("*"), Operation::Method { service, name });
    }
}
