//! The decisions about a Service's Settings and restarts. They take the time as an argument and do
//! no I/O, so that one simulation can run them all together.
//!
//! | module | runs in | decides |
//! |---|---|---|
//! | `offer`, `machine` | the holder | how a command takes a version, and what it falls back to |
//! | `member`, `group`, `deploy` | the node | which command is offered which version, and how a deploy has ended |
//! | `permit` | a server | which instance of the mesh may restart |

#![allow(missing_docs, reason = "items are public only for the crates above")]

pub mod deploy;
pub mod group;
pub mod machine;
pub mod member;
pub mod offer;
pub mod permit;
