//! The keys of a service: etcd's API and plain HTTP, relayed by its node and authorized by a server.
//!
//! | module | responsibility |
//! |---|---|
//! | `relay`, `unread` | The node's side: passing a local connection's calls to a server, and limiting their memory |
//! | `url` | Translating `$SKEIN_KEYS_URL` |
//! | `failover` | Repeating a plain HTTP request on another server |
//! | `copies`, `saved` | The last documents, for reads without a quorum |
//! | `followers` | What each instance holds |
//! | `envelope`, `body` | A relayed call, and its response stream |
//! | `access`, `account` | The server's side: what the call may do, and the etcd user that it runs as |

pub mod access;
pub(crate) mod account;
mod body;
pub(crate) mod copies;
pub mod envelope;
pub(crate) mod failover;
pub mod followers;
pub(crate) mod relay;
mod saved;
mod unread;
pub(crate) mod url;
