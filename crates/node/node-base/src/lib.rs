//! What every part of a node uses: options, sockets, shared state, the audit log, and the files for
//! booting without the store.

#![allow(missing_docs, reason = "items are public only for the crates above")]

pub mod audit;
pub mod blocking;
#[cfg(any(test, fuzzing))]
pub mod fuzz;
pub mod last_known_good;
pub mod leader;
pub mod net;
pub mod options;
pub mod remedy;
pub mod state;
