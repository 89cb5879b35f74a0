//! The client against servers on loopback that respond, fail or are unreachable.

mod failover;
mod fake;
mod selection;
mod watching;
