//! Cluster tests on simulated machines. Each run has a new seed, which a failure prints.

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
mod real_sockets;
#[cfg(test)]
mod regressions;
#[cfg(test)]
mod restart;
#[cfg(test)]
mod restore;
#[cfg(test)]
mod stalls;
