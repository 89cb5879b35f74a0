//! Everything that is proven on the whole product: real processes, real sockets, real disks.
//!
//! One binary, one module per concern, so that it links once.

// All of this is tests, helpers too: they fail by panicking, and say on stderr what led there.
#![allow(clippy::unwrap_used, clippy::print_stdout, clippy::print_stderr)]

mod backup;
mod config;
mod demo;
mod envoy;
mod etcd;
mod harness;
mod membership;
mod process;
mod proxy;
mod security;
mod store;
mod tidy;
