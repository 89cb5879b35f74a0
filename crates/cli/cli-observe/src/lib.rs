//! Commands that show the state of the mesh, steer roll-outs, and restart or reach instances.

#![allow(missing_docs, reason = "items are public only for the crates above")]

pub mod doctor;
pub mod endpoints;
pub mod errors;
pub mod events;
pub mod explain;
mod figures;
pub mod forward;
pub mod graph;
pub mod peers;
pub mod restart;
pub mod rollout;
pub mod services;
pub mod status;
pub mod top;
pub mod ui;
pub mod xds;
