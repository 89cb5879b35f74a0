//! From a seed to the schedule of faults.
//!
//! Owns what happens when, and to whom. Pure: the same seed gives the same schedule. Never does
//! anything; who leads is found out when a fault begins.

use std::time::Duration;

use clap::ValueEnum;
use rand::rngs::SmallRng;
use rand::seq::{IndexedRandom, SliceRandom};
use rand::{RngExt, SeedableRng};

use crate::disk::{Loss, Trouble};

/// How long a fault lasts, in milliseconds.
const LASTS_MS: std::ops::Range<u64> = 1_500..10_000;
/// How long all is well between two, in milliseconds.
const QUIET_MS: std::ops::Range<u64> = 3_000..8_000;
/// How much longer a slow sync takes, in milliseconds.
const SYNC_MS: std::ops::Range<u64> = 5..1_500;
/// With several kinds, so often a second one joins the first.
const JOINED: f64 = 0.4;

/// A kind of fault, as the command line names it.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash, clap::ValueEnum)]
pub(crate) enum Kind {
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

impl Kind {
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
    pub(crate) kind: Kind,
    pub(crate) fault: Fault,
}

/// What goes wrong.
#[derive(Debug, Clone, Copy, PartialEq)]
pub(crate) enum Fault {
    Kill(Target),
    Pause(Target),
    Partition(Cut),
    Network(Weather),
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
        trouble: Trouble,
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
pub(crate) enum Cut {
    /// It is alone.
    Off(Target),
    /// The smaller half, from this node on, and the rest.
    Halves(usize),
    /// Each reaches its neighbours only, in a row that begins with this node (closed, if there are
    /// more than three): everybody sees a majority, and no two the same.
    Ring(usize),
    /// Nobody hears it, and it hears all.
    Mute(Target),
    /// It hears nobody, and all hear it.
    Deaf(Target),
}

/// What becomes of packets, on all links.
#[derive(Debug, Clone, Copy, PartialEq, Default)]
pub(crate) struct Weather {
    /// The share that is lost.
    pub(crate) loss: f64,
    /// The share that comes twice.
    pub(crate) twice: f64,
    /// How late all of them are.
    pub(crate) delay: Duration,
    /// How much later each may be, by itself: so they overtake each other.
    pub(crate) jitter: Duration,
}

/// The faults of a run that lasts `time`, in the order in which they begin.
pub(crate) fn plan(seed: u64, kinds: &[Kind], nodes: usize, time: Duration) -> Vec<Step> {
    let mut rng = SmallRng::seed_from_u64(seed);
    let mut steps = Vec::new();
    // Every kind has its turn before one comes again.
    let mut turn: Vec<Kind> = Vec::new();
    let mut from = millis(&mut rng, QUIET_MS);
    while !kinds.is_empty() {
        let until = from + millis(&mut rng, LASTS_MS);
        if until > time {
            break;
        }
        if turn.is_empty() {
            turn = kinds.to_vec();
            turn.shuffle(&mut rng);
        }
        let kind = turn.pop().expect("it was filled where it was empty");
        let fault = draw(kind, nodes, &mut rng);
        steps.push(Step {
            from,
            until,
            kind,
            fault,
        });
        let others: Vec<Kind> = kinds.iter().copied().filter(|one| *one != kind).collect();
        if let Some(&kind) = others.choose(&mut rng).filter(|_| rng.random_bool(JOINED)) {
            let fault = draw(kind, nodes, &mut rng);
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

fn draw(kind: Kind, nodes: usize, rng: &mut SmallRng) -> Fault {
    let node = rng.random_range(0..nodes);
    let one = if rng.random_bool(0.5) {
        Target::Leader
    } else {
        Target::One(node)
    };
    let some = match rng.random_range(0..6) {
        0 => Target::All,
        1 => Target::Majority(node),
        _ => one,
    };
    match kind {
        Kind::Kill => Fault::Kill(some),
        Kind::Pause => Fault::Pause(some),
        Kind::Partition => Fault::Partition(match rng.random_range(0..5) {
            0 => Cut::Off(one),
            1 => Cut::Halves(node),
            2 => Cut::Ring(node),
            3 => Cut::Mute(one),
            _ => Cut::Deaf(one),
        }),
        Kind::Network => Fault::Network(weather(rng)),
        Kind::Members => match rng.random_range(0..5) {
            0 => Fault::Replace(one),
            1 => Fault::Remove(one),
            2 => Fault::Resize,
            3 => Fault::Promote(one),
            _ => Fault::MoveLeader { to: node },
        },
        Kind::Damage => Fault::Damage {
            target: one,
            seed: rng.random(),
        },
        Kind::Compact => Fault::Compact,
        Kind::Comeback => Fault::Comeback,
        Kind::Upgrade => Fault::Upgrade { first: node },
        Kind::Clock => Fault::Clock {
            target: some,
            seconds: rng.random_range(-100_000..100_000),
        },
        Kind::DiskFull => Fault::DiskFull(one),
        Kind::Power => Fault::Power {
            target: some,
            loss: loss(rng),
        },
        Kind::Fsync => Fault::Disk {
            target: one,
            trouble: match rng.random_range(0..4) {
                0 => Trouble::Write(rng.random_range(0..10_u8).into()),
                1 => Trouble::Slow(millis(rng, SYNC_MS)),
                _ => Trouble::Sync(rng.random_range(0..10_u8).into()),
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

fn weather(rng: &mut SmallRng) -> Weather {
    let mut some = |most: f64| match rng.random_bool(0.5) {
        true => rng.random_range(0.0..most),
        false => 0.0,
    };
    Weather {
        loss: some(0.3),
        twice: some(0.3),
        delay: Duration::from_secs_f64(some(0.1)),
        // Something always happens.
        jitter: Duration::from_secs_f64(some(0.1) + 0.005),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const TIME: Duration = Duration::from_secs(600);

    #[test]
    fn the_same_seed_gives_the_same_schedule_and_another_one_another() {
        let all = Kind::value_variants();
        assert_eq!(plan(7, all, 3, TIME), plan(7, all, 3, TIME));
        assert_ne!(plan(7, all, 3, TIME), plan(8, all, 3, TIME));
    }

    #[test]
    fn faults_end_in_time_and_leave_quiet_between_them() {
        for seed in 0..50 {
            let steps = plan(seed, Kind::value_variants(), 5, TIME);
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
        let steps = plan(1, &[Kind::Pause], 3, TIME);
        let paused = |step: &Step| matches!(step.fault, Fault::Pause(_));
        assert!(!steps.is_empty() && steps.iter().all(paused));
        assert_eq!(plan(1, &[], 3, TIME), []);
    }
}
