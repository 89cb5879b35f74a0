//! From a seed to the schedule of faults.
//!
//! Owns what happens when, and to whom. Pure: the same seed gives the same schedule. Never does
//! anything; who leads is found out when a fault begins.

use std::time::Duration;

use clap::ValueEnum;
use rand::rngs::SmallRng;
use rand::seq::{IndexedRandom, SliceRandom};
use rand::{RngExt, SeedableRng};

use crate::disk::{DiskFault, Loss};

/// How long a fault lasts, in milliseconds.
const DURATION_MS: std::ops::Range<u64> = 1_500..10_000;
/// How long all is well between two, in milliseconds.
const QUIET_MS: std::ops::Range<u64> = 3_000..8_000;
/// How much longer a slow sync takes, in milliseconds.
const SYNC_MS: std::ops::Range<u64> = 5..1_500;
/// With several kinds, so often a second one joins the first.
const OVERLAP_PROBABILITY: f64 = 0.4;

/// A kind of fault, as the command line names it.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash, clap::ValueEnum)]
pub(crate) enum FaultKind {
    /// `kill -9` of one node, the leader, a majority or all
    Kill,
    /// Processes that stand still for a while
    Pause,
    /// Nodes that do not reach each other: one alone, halves, a ring, one way only
    Partition,
    /// Packets lost, late, out of order, twice
    Network,
    /// A disk replaced by an empty one, members removed and added, one more of them and one less, leadership moved
    Members,
    /// Bits flipped in log, rows or snapshots of one node, which heals by itself
    Damage,
    /// History compacted all the time
    Compact,
    /// The time of day jumps (needs libfaketime)
    Clock,
    /// No room on the disk
    DiskFull,
    /// Power losses: the disk keeps what was synced, and of the rest what it likes
    Power,
    /// A leader that stood still returns to members that chose another, wrote, and were killed
    Comeback,
    /// Syncs that are slow; a sync or a write that fails once
    Fsync,
    /// Nodes go to the next version, one after the other, and then back (needs `--next`)
    Upgrade,
}

impl FaultKind {
    /// As the command line names it.
    pub(crate) fn name(self) -> String {
        let value = self.to_possible_value();
        value.map_or_else(String::new, |value| value.get_name().to_owned())
    }
}

/// One fault and its time.
#[derive(Debug, Clone, PartialEq)]
pub(crate) struct Step {
    pub(crate) from: Duration,
    pub(crate) until: Duration,
    pub(crate) kind: FaultKind,
    pub(crate) fault: Fault,
}

/// What goes wrong.
#[derive(Debug, Clone, Copy, PartialEq)]
pub(crate) enum Fault {
    Kill(Target),
    Pause(Target),
    Partition(Partition),
    Network(PacketFaults),
    /// The disk is lost; an empty one takes its place.
    Replace(Target),
    /// The same, and somebody promotes the learner that it becomes without waiting for the mesh to do so.
    Promote(Target),
    /// Removed from the members, and added again with an empty disk.
    Remove(Target),
    /// One member more than founded the mesh, or as many again.
    Resize,
    MoveLeader {
        to: usize,
    },
    /// Bits of its log, rows or snapshots are flipped, as the seed says.
    Damage {
        target: Target,
        seed: u64,
    },
    Compact,
    /// One node more changes its version: the first whose turn it is, from this one on.
    Upgrade {
        first: usize,
    },
    /// The leader stands still until the others have another and wrote; they are killed before it goes on.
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
    /// Afterwards the power is lost, too: what was not written shows.
    Disk {
        target: Target,
        trouble: DiskFault,
        loss: Loss,
    },
}

/// Whom it strikes.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Target {
    One(usize),
    Leader,
    /// The smallest majority, from this node on.
    Majority(usize),
    All,
}

/// Which nodes do not reach which. Clients reach all of them.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Partition {
    /// It is alone.
    Isolate(Target),
    /// The smaller half, from this node on, and the rest.
    Halves(usize),
    /// Each reaches its neighbours only, in a row that begins with this node (closed, if there are
    /// more than three): everybody sees a majority, and no two the same.
    Ring(usize),
    /// Nobody hears it, and it hears all.
    DropOutbound(Target),
    /// It hears nobody, and all hear it.
    DropInbound(Target),
}

/// What becomes of packets, on all links.
#[derive(Debug, Clone, Copy, PartialEq, Default)]
pub(crate) struct PacketFaults {
    /// The share that is lost.
    pub(crate) loss: f64,
    /// The share that comes twice.
    pub(crate) duplication: f64,
    /// How late all of them are.
    pub(crate) delay: Duration,
    /// How much later each may be, by itself: so they overtake each other.
    pub(crate) jitter: Duration,
}

/// The faults of a run that lasts `time`, in the order in which they begin.
pub(crate) fn generate(seed: u64, kinds: &[FaultKind], nodes: usize, time: Duration) -> Vec<Step> {
    let mut rng = SmallRng::seed_from_u64(seed);
    let mut steps = Vec::new();
    // Every kind has its turn before one comes again.
    let mut remaining: Vec<FaultKind> = Vec::new();
    let mut from = millis(&mut rng, QUIET_MS);
    while !kinds.is_empty() {
        let until = from + millis(&mut rng, DURATION_MS);
        if until > time {
            break;
        }
        if remaining.is_empty() {
            remaining = kinds.to_vec();
            remaining.shuffle(&mut rng);
        }
        let kind = remaining.pop().expect("it was filled where it was empty");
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
            trouble: match rng.random_range(0..4) {
                0 => DiskFault::Write(rng.random_range(0..10_u8).into()),
                1 => DiskFault::Slow(millis(rng, SYNC_MS)),
                _ => DiskFault::Sync(rng.random_range(0..10_u8).into()),
            },
            loss: loss(rng),
        },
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
        // Something always happens.
        jitter: Duration::from_secs_f64(random_up_to(0.1) + 0.005),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const TIME: Duration = Duration::from_secs(600);

    #[test]
    fn the_same_seed_gives_the_same_schedule_and_another_one_another() {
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
    fn one_kind_alone_stays_alone_and_none_is_no_fault() {
        let steps = generate(1, &[FaultKind::Pause], 3, TIME);
        let paused = |step: &Step| matches!(step.fault, Fault::Pause(_));
        assert!(!steps.is_empty() && steps.iter().all(paused));
        assert_eq!(generate(1, &[], 3, TIME), []);
    }
}
