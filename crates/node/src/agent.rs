//! Agents: nodes that run gossip and the proxy, and hold no copy of the store.
//!
//! Each server's `feed` streams to an agent the part of the store that it needs, in the form that
//! `wire` defines. On the agent, `client` follows one server at a time, and `replica` passes the
//! updates on to the proxy. `connections` carries the streams that every server needs.

pub(crate) mod client;
pub(crate) mod connections;
pub(crate) mod feed;
pub(crate) mod replica;
pub(crate) mod source;
pub(crate) mod wire;
