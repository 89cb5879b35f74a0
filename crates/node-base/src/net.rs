//! The sockets and TLS certificates of the node's own ports.

pub mod certificates;
pub mod routes;
pub mod sockets;
