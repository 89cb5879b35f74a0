//! The client of a mesh's client port: etcd's API over several endpoints, as the command line
//! and the tests use it.
//!
//! Owns fail-over (a read goes on to the next endpoint; a write only if it surely was not
//! proposed), deadlines, typed errors, and watches that resume elsewhere without loss or
//! duplicate. Never decides anything about keys, and never retries a write whose fate is unknown.

mod auth;
mod channel;
mod client;
mod credentials;
mod endpoint;
mod error;
mod kv;
mod lease;
mod probe;
mod selection;
mod snapshot;
mod watch;

pub use channel::CallChannel;
pub use client::{Client, ClientOptions, Failover};
pub use credentials::Credentials;
pub use error::{ClientError, Tried};
pub use kv::prefix_end;
pub use snapshot::SnapshotStream;
pub use watch::{WatchBatch, WatchError, Watcher};
