//! Store clusters on simulated machines. Each run has a new seed, which a failure prints.
//!
//! A simulation has one thread, so tests that hold up blocking work are `#[tokio::test]`s. Their node
//! runs on the test's runtime and on loopback, and cannot be killed.

#[cfg(test)]
mod admission;
#[cfg(test)]
mod alarms;
#[cfg(test)]
mod auth;
#[cfg(test)]
mod client;
#[cfg(test)]
mod corruption;
#[cfg(test)]
mod delayed_messages;
#[cfg(test)]
mod etcd_api;
#[cfg(test)]
mod exactly_once;
#[cfg(test)]
mod floor;
mod forwarding;
#[cfg(test)]
mod gateway;
#[cfg(test)]
mod harness;
#[cfg(test)]
mod http_keys;
#[cfg(test)]
mod import;
#[cfg(test)]
mod joining;
#[cfg(test)]
mod key_history;
#[cfg(test)]
mod leases;
#[cfg(test)]
mod limits;
#[cfg(test)]
mod locks;
#[cfg(test)]
mod members;
#[cfg(test)]
mod metrics;
#[cfg(test)]
mod replay;
#[cfg(test)]
mod require_leader;
#[cfg(test)]
mod snapshots;
#[cfg(test)]
mod stalls;
#[cfg(test)]
mod versions;
#[cfg(test)]
mod watching;
