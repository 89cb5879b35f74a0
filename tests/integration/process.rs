//! The node process: startup, shutdown, addresses, crashes and status.

mod addresses;
mod colour;
mod daemon;
mod failures;
mod loading;
mod serve;
mod startup;
mod status;
