//! The sockets, gates and TLS certificates of the node's own ports.

pub mod certificates;
pub mod gate;
pub mod routes;
pub mod sockets;
