//! Integration tests of the whole product, with real processes, sockets and disks.
//!
//! All modules share one binary, so that it is linked only once.

// Test helpers also fail by panicking, and print diagnostics.
#![allow(clippy::unwrap_used, clippy::print_stdout, clippy::print_stderr)]

mod backup;
mod changes;
mod config;
mod envoy;
mod etcd;
mod harness;
mod identity;
mod inspect;
mod membership;
mod migration;
mod process;
mod proxy;
mod security;
mod services;
mod store;
mod unshared;
