//! Downstream connections: accepting them and serving their protocol.
//!
//! A TCP connection passes through [`accept`] and [`handshake`], and is then served by [`http1`],
//! [`http2`] or [`tcp`]. [`udp`] and [`http3`] have their own receive loops.

pub(crate) mod accept;
pub(crate) mod client_limit;
mod connection_filters;
pub(crate) mod drain;
pub(crate) mod handshake;
pub(crate) mod http1;
pub(crate) mod http2;
pub(crate) mod http3;
pub(crate) mod linger;
mod outbound;
pub(crate) mod overload;
pub(crate) mod passthrough;
mod report;
mod sample;
pub(crate) mod service_port;
pub(crate) mod tcp;
pub(crate) mod udp;
mod verdict;
