//! Everything that is proven on the whole product: real processes, real sockets, real disks.
//!
//! One binary, one module per concern, so that it links once.

// All of this is tests, helpers too: they fail by panicking, and say on stderr what led there.
#![allow(clippy::unwrap_used, clippy::print_stdout, clippy::print_stderr)]

mod abuse;
mod addresses;
mod auth;
mod changing;
mod config;
mod daemon;
mod demo;
mod differential;
mod endpoints;
mod envoy;
mod etcdctl;
mod faults;
mod formats;
mod forming;
mod full_disk;
mod harness;
mod health;
mod json;
mod losses;
mod members;
mod naming;
mod overload;
mod peer_tls;
mod proxy;
mod registering;
mod secrets;
mod snapshots;
mod start;
mod store;
mod tidy;
mod tls;
mod turns;
mod versions;
mod visibility;
mod without_store;
