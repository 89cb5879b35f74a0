//! The keys of a service: etcd's API, relayed by its node and authorized by a server.
//!
//! | module | responsibility |
//! |---|---|
//! | `relay` | The node's side: passing a local connection's calls to a server |
//! | `envelope`, `body` | A relayed call, and its response stream |
//! | `access`, `account` | The server's side: what the call may do, and the etcd user that it runs as |

pub(crate) mod access;
pub(super) mod account;
mod body;
pub(crate) mod envelope;
pub(super) mod relay;
