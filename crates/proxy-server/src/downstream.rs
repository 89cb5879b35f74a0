//! Downstream connections: accepting them and serving their protocol.

pub(crate) mod handshake;
pub(crate) mod http1;
pub(crate) mod http2;
pub(crate) mod linger;
pub(crate) mod overload;
pub(crate) mod passthrough;
pub(crate) mod tcp;
pub(crate) mod udp;
