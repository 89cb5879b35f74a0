//! Attaches a workload, which is a network namespace, to the node.
//!
//! The holder (`skein run --isolate` or `skein docker`) keeps one thread in the [`Namespace`]. An
//! [`Attachment`] loads rules there, makes the sockets through which the node serves and dials the
//! workload, serves its DNS, and enforces its `egress` list. The machine's own network is unchanged.

mod addresses;
mod attachment;
pub mod create;
mod dns;
mod egress;
#[cfg(any(test, fuzzing))]
pub mod fuzz;
mod host_port;
pub mod labels;
mod namespace;
mod packet;
mod relay;
mod rules;
mod setup;
mod socket_table;
mod sockets;

pub use addresses::WORKLOAD_ADDRESS;
pub use attachment::Attachment;
pub use host_port::HostPort;
pub use namespace::Namespace;
pub use setup::{Container, Network, seal};
