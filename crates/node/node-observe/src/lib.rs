//! Status, metrics, events, the views of the dashboard and the CLI, and the roll-outs that they drive.

#![allow(missing_docs, reason = "items are public only for the crates above")]

pub mod checkup;
pub mod events;
pub mod instance_causes;
pub mod rollouts;
pub mod status;
pub mod three_voters;
pub mod views;
pub mod vitals;
