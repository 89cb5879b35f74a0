//! The gRPC services: etcd's and `Import` on the client port, and `Forward` on the peer port.

pub(crate) mod auth;
pub(crate) mod cluster;
pub(crate) mod election;
pub(crate) mod forward;
pub(crate) mod health;
pub(crate) mod import;
pub(crate) mod keys;
pub(crate) mod kv;
pub(crate) mod lease;
pub(crate) mod lock;
pub(crate) mod maintenance;
pub(crate) mod wait_queue;
pub(crate) mod watch;
