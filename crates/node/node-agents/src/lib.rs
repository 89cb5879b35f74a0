//! Agents: nodes that run gossip and the proxy, and hold no copy of the store.
//!
//! Each server's `feed` streams to an agent the part of the store that it needs, in the form that
//! `wire` defines. On the agent, `client` follows one server at a time, and `replica` passes the
//! updates on to the proxy. `connections` carries the streams that every server needs. `cells`
//! assigns agents to gossip cells, and relays between those.

#![allow(missing_docs, reason = "items are public only for the crates above")]

pub mod cells;
pub mod client;
pub mod connections;
pub mod feed;
#[cfg(any(test, fuzzing))]
pub mod fuzz;
pub mod replica;
pub(crate) mod source;
pub(crate) mod wire;
