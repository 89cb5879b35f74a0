//! TLS for the node's own ports (client, peer, admin) and for connections to them, on tokio
//! sockets.

pub(crate) mod acceptor;
pub(crate) mod client_identity;
pub(crate) mod credentials;
pub(crate) mod dial_error;
pub(crate) mod dialer;
pub(crate) mod handshake_limit;
pub(crate) mod server_stream;
