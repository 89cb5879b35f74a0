//! The client against servers that respond, fail or are unreachable, on loopback or simulated.

mod failover;
mod fake;
mod selection;
mod watching;
