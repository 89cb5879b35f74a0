//! HTTP/1.1, HTTP/2 and gRPC on the wire.
//!
//! [`http1`] and [`http2`] implement the traits in [`io`] for the types in [`message`], so the
//! layers above do not depend on the version. The other modules hold rules that both versions
//! share.

pub(crate) mod fields;
pub(crate) mod grpc;
pub(crate) mod hop_by_hop;
pub(crate) mod http1;
pub(crate) mod http2;
pub(crate) mod io;
pub(crate) mod lookalikes;
pub(crate) mod message;
pub(crate) mod response;
pub(crate) mod trailers;
