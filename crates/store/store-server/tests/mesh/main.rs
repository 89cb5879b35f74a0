//! Store clusters on loopback, with each node on its own runtime.

#[cfg(test)]
mod admission;
#[cfg(test)]
mod alarms;
#[cfg(test)]
mod auth;
#[cfg(test)]
mod corruption;
#[cfg(test)]
mod delayed_messages;
#[cfg(test)]
mod etcd_api;
#[cfg(test)]
#[path = "../../../store-raft/tests/cluster/files.rs"]
mod files;
#[cfg(test)]
mod forwarding;
#[cfg(test)]
mod gateway;
#[cfg(test)]
mod harness;
#[cfg(test)]
mod import;
#[cfg(test)]
mod joining;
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
mod snapshots;
#[cfg(test)]
mod versions;
#[cfg(test)]
mod watching;
