//! The sockets and TLS certificates of the node's own ports.

pub(crate) mod certificates;
pub(crate) mod routes;
pub(crate) mod sockets;
