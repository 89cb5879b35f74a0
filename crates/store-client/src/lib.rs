//! A client for etcd's API on several endpoints.
//!
//! It provides deadlines, typed errors, failover, and watches that resume on another endpoint
//! without losing or repeating events. A read fails over to the next endpoint. So does a write,
//! which is applied once: see [`Client::write_once`].
//!
//! ```no_run
//! use std::collections::BTreeMap;
//!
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
//! client.keys().put("shop/workers", "4").await?;
//! let mut shop = client.follow::<BTreeMap<String, u32>>("shop/").await?;
//! assert_eq!(shop.current()["workers"], 4);
//! shop.changed().await;
//! # Ok(())
//! # }
//! ```
//!
//! [`Client::from_env`] takes these settings from etcdctl's variables instead, and
//! [`Client::from_login`] from a `skein login`. The types in this crate's signatures are
//! re-exported, so a program needs only it and tokio.
//!
//! Skein's Rust API is what `docs/store/from-code.md` shows, with the types that those calls need.
//! Everything else in this crate is internal, and may change in any release.

mod auth;
mod channel;
mod client;
mod config;
mod credentials;
mod endpoint;
mod endpoint_set;
mod environment;
mod error;
#[doc(hidden)]
pub mod feed;
mod follow;
#[doc(hidden)]
pub mod identity;
mod keys;
mod kv;
mod lease;
mod lock;
mod login;
mod members;
#[doc(hidden)]
pub mod outage;
mod probe;
mod selection;
mod snapshot;
mod try_lock;
mod watch;

pub use bytes::Bytes;
pub use model::reason::Reason;
pub use store_api::{authpb, etcdserverpb, mvccpb};
pub use tls::{Dialer, LoadError, PemSource, TlsFiles};
pub use tonic::{self, Code, Status};

pub use channel::CallChannel;
pub use client::{Client, ClientOptions, Failover};
pub use config::{Applied, Config, claimed_author};
pub use credentials::Credentials;
pub use environment::EnvError;
pub use error::{ClientError, Tried};
pub use follow::{FollowError, FollowRequest, Followed};
pub use keys::{Keys, PutBuilder};
pub use kv::prefix_end;
pub use lease::Lease;
pub use lock::{Lock, LockEvent, LockLost, LockRequest};
pub use login::{LoginError, LoginOptions};
#[doc(inline)]
pub use outage::Availability;
pub use snapshot::SnapshotStream;
pub use try_lock::TryLockRequest;
pub use watch::{WatchBatch, WatchError, Watcher};
