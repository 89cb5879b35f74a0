//! Forwarding a request to a cluster.

pub(crate) mod affinity;
pub(crate) mod attempt;
pub(crate) mod connection_auth;
pub(crate) mod exchange;
pub(crate) mod explain;
pub(crate) mod headers;
pub(crate) mod hedge;
pub(crate) mod mirror;
pub(crate) mod relay;
pub(crate) mod retry_policy;
pub(crate) mod retry_state;
pub(crate) mod reuse;
pub(crate) mod upgrade;
