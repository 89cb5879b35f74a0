//! Simulated machines for the store's production code, with virtual time, a network and disks.
//!
//! Each [`Machine`] has a tokio runtime whose clock is paused. [`run`] advances them in turn on one
//! thread, a few milliseconds at a time, and delivers packets and completes disk writes between those
//! steps. The future that it is given runs on a machine of its own, as the client and the operator.
//!
//! [`Server`] assembles a server on a machine, and [`Mesh`] holds those of a scripted test.
//!
//! The seed decides everything that this crate draws. To repeat a run exactly, the process must also
//! get the same random bytes from its kernel, which [`test()`] and [`seeded_command`] arrange.

mod disk;
mod machine;
mod mesh;
mod network;
mod replay;
mod server;
mod stream;
#[cfg(test)]
mod tests;
mod world;

pub use disk::SimulatedDisk;
pub use machine::Machine;
pub use mesh::{MESH, Mesh, Node, open_when_free};
pub use network::{Flow, Link, Network};
pub use replay::{SEED_VARIABLE, seeded_command, test, trace, with_seed};
pub use server::{CLIENT_PORT, Host, PEER_PORT, Server, StandIns, find_leader};
pub use world::{CLIENT, current_ip, elapsed, network, run, until, wait_for};
