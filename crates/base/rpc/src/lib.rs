//! The gRPC server behind the client port and the peer port: connections, calls and dispatch.
//! Also the client connection that members use to call each other.
//!
//! This crate knows no concrete service. The code generated from the `.proto` files builds on it,
//! and the node passes in a [`Handler`].

mod accept;
mod clients;
mod connection;
mod framing;
#[cfg(any(test, fuzzing))]
pub mod fuzz;
pub mod greedy;
mod gzip;
mod headers;
mod http2;
mod identity;
mod memory;
mod methods;
mod metrics;
mod mismatch;
mod observer;
mod serve;
mod service;
mod streaming;
mod threads;
mod timeout;

pub use connection::Protocols;
pub use gzip::decompressed;
pub use headers::header;
pub use http2::client::{Channel, ChannelSettings};
pub use http2::session::Session;
pub use identity::{CommonName, peer};
pub use memory::backlog::{TrackedResponseBody, tracked};
pub use memory::budget::RESERVED_BYTES_MIN;
pub use memory::budget::held::HeldMemory;
pub use memory::budget::reservation::{Refusable, Reservation, reserve, reserve_or_refuse};
pub use memory::budget::tenant::handle_as_tenant;
pub use methods::{buffer_request, peek_request, replace_request, unary};
pub use metrics::{CallMetrics, MethodInfo};
pub use observer::{CallObserver, Observer, observer};
pub use serve::{
    Port, PortLimits, PortServer, admit_stream, client_address, identify_client,
    is_client_encrypted, replace_client_login, serve, wait_until_refused,
};
pub use service::{
    Answering, Call, Handler, InProcess, MessageLimits, ResetOnShutdown, Revoked, Service,
    Services, method, no_such_method, reject,
};
pub use streaming::{StreamedMessage, answers_stream, asks_stream, both_stream};
pub use timeout::{TIMEOUT_HEADER, response_timeout};
