//! Cluster tests with real nodes in one process. Each node has its own runtime, so killing it drops
//! all of its tasks and connections.

#[cfg(test)]
mod bootstrap;
#[cfg(test)]
mod chaos;
#[cfg(test)]
mod compaction;
#[cfg(test)]
mod corruption_check;
#[cfg(test)]
mod delayed_messages;
#[cfg(test)]
mod disk_corruption;
#[cfg(test)]
mod disk_failure;
#[cfg(test)]
mod failover;
#[cfg(test)]
mod files;
#[cfg(test)]
mod harness;
#[cfg(test)]
mod import;
#[cfg(test)]
mod joint_consensus;
#[cfg(test)]
mod latency;
#[cfg(test)]
mod leases;
#[cfg(test)]
mod peers;
#[cfg(test)]
mod relay;
#[cfg(test)]
mod restart;
#[cfg(test)]
mod restore;
