//! A client for etcd's API on several endpoints, used by the command line and the tests.
//!
//! It provides deadlines, typed errors, failover, and watches that resume on another endpoint
//! without losing or repeating events. A read fails over to the next endpoint. A write does so only
//! if it was certainly not proposed; one with an unknown outcome is never retried.

mod auth;
mod channel;
mod client;
mod credentials;
mod endpoint;
mod endpoint_set;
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
