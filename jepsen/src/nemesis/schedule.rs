//! Generates the nemesis schedule from a seed: which fault happens when, and to which nodes.
//!
//! The same seed gives the same schedule. The leader is resolved only when a fault is injected.

use std::time::Duration;

use clap::ValueEnum;
use rand::rngs::SmallRng;
use rand::seq::{IndexedRandom, SliceRandom};
use rand::{RngExt, SeedableRng};

use crate::disk::{DiskFault, Loss};
use crate::network::{GOSSIP_PORT, PEER_PORT};

/// How long a fault lasts, in milliseconds.
const DURATION_MS: std::ops::Range<u64> = 1_500..10_000;
/// How long a port is blocked: long enough for the reported tolerance to be checked.
const PORT_DURATION: Duration = Duration::from_secs(7);
/// The quiet time between faults, in milliseconds.
const QUIET_MS: std::ops::Range<u64> = 3_000..8_000;
/// How much longer a slow sync takes, in milliseconds.
const SYNC_MS: std::ops::Range<u64> = 5..1_500;
/// The probability that a second kind of fault overlaps the first.
const OVERLAP_PROBABILITY: f64 = 0.4;

/// A kind of fault, as the command line names it.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash, clap::ValueEnum)]
pub(crate) enum FaultKind {
    /// `kill -9` of one node, the leader, a majority or all
    Kill,
    /// Processes paused with SIGSTOP
    Pause,
    /// Partitions: one node isolated, halves, a ring, or one direction only
    Partition,
    /// Packet loss, delay, reordering and duplication
    Network,
    /// Disks wiped, members removed and added, the cluster resized, leadership transferred
    Members,
    /// Bit flips in one node's log, backend or snapshots, from which it must recover by itself
    Damage,
    /// Continuous compaction
    Compact,
    /// Wall clock jumps (needs libfaketime)
    Clock,
    /// A full disk
    DiskFull,
    /// Power loss: the disk keeps synced data and an arbitrary part of the rest
    Power,
    /// A paused leader resumes after the others elected a successor, wrote, and were killed
    Comeback,
    /// Slow syncs, or one failed sync or write
    Fsync,
    /// A rolling upgrade to the next version and back (needs `--next`)
    Upgrade,
    /// A rotation of the CA or the gossip key
    Rotate,
    /// The peer or gossip port blocked, in one direction or between some nodes
    Port,
}

impl FaultKind {
    /// Its name on the command line.
    pub(crate) fn name(self) -> String {
        let value = self.to_possible_value();
        value.map_or_else(String::new, |value| value.get_name().to_owned())
    }
}

/// One scheduled fault.
#[derive(Debug, Clone, PartialEq)]
pub(crate) struct Step {
    pub(crate) from: Duration,
    pub(crate) until: Duration,
    pub(crate) kind: FaultKind,
    pub(crate) fault: Fault,
}

/// A fault with its parameters.
#[derive(Debug, Clone, Copy, PartialEq)]
pub(crate) enum Fault {
    Kill(Target),
    Pause(Target),
    Partition(Partition),
    Port(PortBlock),
    Network(PacketFaults),
    /// The node's disk is wiped.
    Replace(Target),
    /// Like `Replace`, and the resulting learner is promoted explicitly, racing automatic
    /// promotion.
    Promote(Target),
    /// The member is removed and rejoins with an empty disk.
    Remove(Target),
    /// The spare node is added, or removed if it is a member.
    Resize,
    MoveLeader {
        to: usize,
    },
    /// Bits in the log, backend or snapshots are flipped, as chosen by the seed.
    Damage {
        target: Target,
        seed: u64,
    },
    Compact,
    Rotate(Rotation),
    /// The next node, searching from `first`, is upgraded or downgraded.
    Upgrade {
        first: usize,
    },
    /// The leader is paused until the others have elected a successor and written. They are killed
    /// before it resumes.
    Comeback,
    Clock {
        target: Target,
        seconds: i64,
    },
    DiskFull(Target),
    Power {
        target: Target,
        loss: Loss,
    },
    /// A failed write or sync is followed by a power loss, which exposes the lost data.
    Disk {
        target: Target,
        disk_fault: DiskFault,
        loss: Loss,
    },
}

/// The key that is rotated.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Rotation {
    Ca,
    /// The old root is dropped within seconds.
    CaNow,
    GossipKey,
}

/// The nodes that a fault targets.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Target {
    One(usize),
    Leader,
    /// The smallest majority, starting at this node.
    Majority(usize),
    All,
}

/// The shape of a partition between nodes. Clients still reach all of them.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Partition {
    /// The target is cut off in both directions.
    Isolate(Target),
    /// The smaller half, starting at this node, is cut off from the rest.
    Halves(usize),
    /// Each node reaches only its neighbours in a line that starts at this node, closed to a ring
    /// if there are more than three. Every node sees a different majority.
    Ring(usize),
    /// Packets from the target are dropped.
    DropOutbound(Target),
    /// Packets to the target are dropped.
    DropInbound(Target),
}

/// A firewall rule that drops the packets to one port.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct PortBlock {
    pub(crate) port: u16,
    pub(crate) target: Target,
    pub(crate) paths: Paths,
}

/// The paths that a rule covers, relative to its target.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Paths {
    Inbound,
    Outbound,
    /// From the target to one other node.
    ToNext,
    /// All but the target's, which leaves a star.
    AmongOthers,
}

/// Packet faults, applied to all links.
#[derive(Debug, Clone, Copy, PartialEq, Default)]
pub(crate) struct PacketFaults {
    /// The probability that a packet is lost.
    pub(crate) loss: f64,
    /// The probability that a packet is duplicated.
    pub(crate) duplication: f64,
    /// The delay of every packet.
    pub(crate) delay: Duration,
    /// The maximum additional random delay, which reorders packets.
    pub(crate) jitter: Duration,
}

/// The schedule for a run that lasts `time`, ordered by start time.
pub(crate) fn generate(seed: u64, kinds: &[FaultKind], nodes: usize, time: Duration) -> Vec<Step> {
    let mut rng = SmallRng::seed_from_u64(seed);
    let mut steps = Vec::new();
    // Every kind is used once before any repeats.
    let mut remaining: Vec<FaultKind> = Vec::new();
    let mut from = millis(&mut rng, QUIET_MS);
    while !kinds.is_empty() {
        let duration = millis(&mut rng, DURATION_MS);
        if remaining.is_empty() {
            remaining = kinds.to_vec();
            remaining.shuffle(&mut rng);
        }
        let kind = remaining.pop().expect("refilled above if it was empty");
        let until = from
            + match kind {
                FaultKind::Port => PORT_DURATION,
                _ => duration,
            };
        if until > time {
            break;
        }
        let fault = random_fault(kind, nodes, &mut rng);
        steps.push(Step {
            from,
            until,
            kind,
            fault,
        });
        let others: Vec<FaultKind> = kinds
            .iter()
            .copied()
            .filter(|other| *other != kind)
            .collect();
        if let Some(&kind) = others
            .choose(&mut rng)
            .filter(|_| rng.random_bool(OVERLAP_PROBABILITY))
        {
            let fault = random_fault(kind, nodes, &mut rng);
            let from = from + (until - from).mul_f64(rng.random_range(0.0..0.6));
            steps.push(Step {
                from,
                until,
                kind,
                fault,
            });
        }
        from = until + millis(&mut rng, QUIET_MS);
    }
    steps
}

fn millis(rng: &mut SmallRng, range: std::ops::Range<u64>) -> Duration {
    Duration::from_millis(rng.random_range(range))
}

fn random_fault(kind: FaultKind, nodes: usize, rng: &mut SmallRng) -> Fault {
    let node = rng.random_range(0..nodes);
    let single = if rng.random_bool(0.5) {
        Target::Leader
    } else {
        Target::One(node)
    };
    let any = match rng.random_range(0..6) {
        0 => Target::All,
        1 => Target::Majority(node),
        _ => single,
    };
    match kind {
        FaultKind::Kill => Fault::Kill(any),
        FaultKind::Pause => Fault::Pause(any),
        FaultKind::Partition => Fault::Partition(match rng.random_range(0..5) {
            0 => Partition::Isolate(single),
            1 => Partition::Halves(node),
            2 => Partition::Ring(node),
            3 => Partition::DropOutbound(single),
            _ => Partition::DropInbound(single),
        }),
        FaultKind::Port => Fault::Port(random_port_block(single, rng)),
        FaultKind::Network => Fault::Network(random_packet_faults(rng)),
        FaultKind::Members => match rng.random_range(0..5) {
            0 => Fault::Replace(single),
            1 => Fault::Remove(single),
            2 => Fault::Resize,
            3 => Fault::Promote(single),
            _ => Fault::MoveLeader { to: node },
        },
        FaultKind::Damage => Fault::Damage {
            target: single,
            seed: rng.random(),
        },
        FaultKind::Compact => Fault::Compact,
        FaultKind::Rotate => Fault::Rotate(match rng.random_range(0..4) {
            0 => Rotation::GossipKey,
            1 => Rotation::Ca,
            _ => Rotation::CaNow,
        }),
        FaultKind::Comeback => Fault::Comeback,
        FaultKind::Upgrade => Fault::Upgrade { first: node },
        FaultKind::Clock => Fault::Clock {
            target: any,
            seconds: rng.random_range(-100_000..100_000),
        },
        FaultKind::DiskFull => Fault::DiskFull(single),
        FaultKind::Power => Fault::Power {
            target: any,
            loss: loss(rng),
        },
        FaultKind::Fsync => Fault::Disk {
            target: single,
            disk_fault: match rng.random_range(0..4) {
                0 => DiskFault::Write(rng.random_range(0..10_u8).into()),
                1 => DiskFault::Slow(millis(rng, SYNC_MS)),
                _ => DiskFault::Sync(rng.random_range(0..10_u8).into()),
            },
            loss: loss(rng),
        },
    }
}

fn random_port_block(target: Target, rng: &mut SmallRng) -> PortBlock {
    let paths = [
        Paths::Inbound,
        Paths::Outbound,
        Paths::ToNext,
        Paths::AmongOthers,
    ];
    PortBlock {
        port: if rng.random_bool(0.8) {
            PEER_PORT
        } else {
            GOSSIP_PORT
        },
        target,
        paths: paths[rng.random_range(0..paths.len())],
    }
}

fn loss(rng: &mut SmallRng) -> Loss {
    match rng.random_range(0..4) {
        0 => Loss::All,
        1 => Loss::None,
        _ => Loss::Some(rng.random()),
    }
}

fn random_packet_faults(rng: &mut SmallRng) -> PacketFaults {
    let mut random_up_to = |max: f64| match rng.random_bool(0.5) {
        true => rng.random_range(0.0..max),
        false => 0.0,
    };
    PacketFaults {
        loss: random_up_to(0.3),
        duplication: random_up_to(0.3),
        delay: Duration::from_secs_f64(random_up_to(0.1)),
        // Always some jitter, so that the fault is never a no-op.
        jitter: Duration::from_secs_f64(random_up_to(0.1) + 0.005),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const TIME: Duration = Duration::from_secs(600);

    #[test]
    fn the_schedule_is_determined_by_the_seed() {
        let all = FaultKind::value_variants();
        assert_eq!(generate(7, all, 3, TIME), generate(7, all, 3, TIME));
        assert_ne!(generate(7, all, 3, TIME), generate(8, all, 3, TIME));
    }

    #[test]
    fn faults_end_in_time_and_leave_quiet_between_them() {
        for seed in 0..50 {
            let steps = generate(seed, FaultKind::value_variants(), 5, TIME);
            assert!(steps.len() > 30, "{}", steps.len());
            let mut quiet_from = Duration::ZERO;
            for step in steps {
                assert!(step.from < step.until && step.until <= TIME);
                let joined = step.until == quiet_from;
                assert!(joined || step.from >= quiet_from + Duration::from_millis(QUIET_MS.start));
                quiet_from = step.until;
            }
        }
    }

    #[test]
    fn only_the_selected_kinds_are_scheduled() {
        let steps = generate(1, &[FaultKind::Pause], 3, TIME);
        let paused = |step: &Step| matches!(step.fault, Fault::Pause(_));
        assert!(!steps.is_empty() && steps.iter().all(paused));
        assert_eq!(generate(1, &[], 3, TIME), []);
    }
}
