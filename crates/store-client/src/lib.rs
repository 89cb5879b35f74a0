//! A client for etcd's API on several endpoints.
//!
//! It provides deadlines, typed errors, failover, and watches that resume on another endpoint
//! without losing or repeating events. A read fails over to the next endpoint. A write does so only
//! if it was certainly not proposed; one with an unknown outcome is never retried.
//!
//! ```no_run
//! use store_client::etcdserverpb::{PutRequest, RangeRequest};
//! use store_client::{Client, ClientOptions, Credentials, Dialer, PemSource, TlsFiles};
//!
//! # async fn example(password: String) -> Result<(), Box<dyn std::error::Error>> {
//! let files = TlsFiles {
//!     identity: None,
//!     trusted_ca: Some(PemSource::new("CA bundle", "ca.pem")),
//! };
//! let options = ClientOptions {
//!     tls: Some(Dialer::tls(files)?),
//!     credentials: Some(Credentials { user: "shop".into(), password }),
//!     ..Default::default()
//! };
//! let client = Client::new(["m1:2379", "m2:2379", "m3:2379"], options)?;
//!
//! let put = PutRequest { key: "shop/open".into(), value: "yes".into(), ..Default::default() };
//! client.put(put).await?;
//! let get = RangeRequest { key: "shop/open".into(), ..Default::default() };
//! assert_eq!(client.range(get).await?.kvs[0].value, "yes");
//! # Ok(())
//! # }
//! ```
//!
//! [`Client::from_env`] takes these settings from etcdctl's variables instead, and
//! [`Client::from_login`] from a `skein login`. The types in this crate's signatures are
//! re-exported, so a program needs only it and tokio.

mod auth;
mod channel;
mod client;
mod credentials;
mod endpoint;
mod endpoint_set;
mod environment;
mod error;
#[doc(hidden)]
pub mod identity;
mod kv;
mod lease;
mod login;
mod probe;
mod selection;
mod snapshot;
mod watch;

pub use bytes::Bytes;
pub use store_api::{authpb, etcdserverpb, mvccpb};
pub use tls::{Dialer, LoadError, PemSource, TlsFiles};
pub use tonic::{self, Code, Status};

pub use channel::CallChannel;
pub use client::{Client, ClientOptions, Failover};
pub use credentials::Credentials;
pub use environment::EnvError;
pub use error::{ClientError, Tried};
pub use kv::prefix_end;
pub use login::{LoginError, LoginOptions};
pub use snapshot::SnapshotStream;
pub use watch::{WatchBatch, WatchError, Watcher};
