//! Staged changes in the store: the record of the active roll-out, and the rules for config writes.
//!
//! A staged change is committed at once, as version N, together with the `record`. The record says
//! which nodes run N. All others run the config with N undone, and report revision N - 1, or M - 1
//! once version M has overtaken it. The `gate` decides which writes start, end or must wait for a
//! roll-out.

pub mod gate;
mod policy;
pub mod queue;
pub mod record;
mod scope;
pub mod series;
mod suspects;
pub mod testing;
pub mod waiting;
