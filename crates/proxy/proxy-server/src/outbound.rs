//! What the caller's side of a service call needs from the node: who is calling, the loopback
//! addresses of the services, and the way to hosts outside the mesh.
//!
//! `runtime::service_sockets` binds the addresses, and `downstream::outbound` serves them.

pub(crate) mod addresses;
pub(crate) mod callee;
pub(crate) mod callers;
pub(crate) mod egress;
pub(crate) mod network;
pub(crate) mod options;
