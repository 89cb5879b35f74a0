//! HTTP/1.1, HTTP/2 and gRPC on the wire, and the version-independent traits above them.

pub(crate) mod fields;
pub(crate) mod grpc;
pub(crate) mod http1;
pub(crate) mod http2;
pub(crate) mod io;
mod lookalikes;
