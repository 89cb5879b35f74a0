//! Sockets, buffered I/O, timers, and the bytes that precede a protocol.

pub(crate) mod bind;
pub(crate) mod byte_stream;
pub(crate) mod client_hello;
pub(crate) mod clock;
pub(crate) mod io;
pub(crate) mod properties;
pub(crate) mod proxy_protocol;
pub(crate) mod relay;
pub(crate) mod reserved;
pub(crate) mod tcp_state;
pub(crate) mod timer;
pub(crate) mod turn;
pub(crate) mod udp;
