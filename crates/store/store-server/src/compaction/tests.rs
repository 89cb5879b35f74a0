//! The compaction policy, on a simulated store.

use std::cell::RefCell;

use futures_util::FutureExt;
use proptest::prelude::*;
use store_mvcc::{Machine, PutOp};

use super::*;

const MIB: u64 = 1 << 20;

/// A store whose revisions all have the same size.
#[derive(Debug, Clone, Copy)]
struct Sim {
    revision: i64,
    compact_revision: i64,
    bytes_each: u64,
    live_bytes: u64,
}

impl Sim {
    fn stats(&self) -> HistoryStats {
        let start = self.compact_revision.max(1);
        HistoryStats {
            revision: self.revision,
            compact_revision: self.compact_revision,
            skipped: 0,
            history_bytes: (self.revision - start) as u64 * self.bytes_each,
            live_bytes: self.live_bytes,
            key_history_bytes: 0,
        }
    }

    /// Compacts until nothing is due, checking that every step is small and makes progress.
    fn settle(&mut self, policy: &CompactionPolicy, now: Duration) {
        while let Some(to) = policy.next_target(now, self.stats()) {
            let start = self.compact_revision.max(1);
            assert!(start < to && to <= self.revision && to - start <= STEP);
            self.compact_revision = to;
        }
    }
}

fn limits(keep: u64, min_revisions: u64, max_bytes: u64) -> HistoryLimits {
    HistoryLimits {
        retention: Duration::from_secs(keep),
        min_revisions,
        max_bytes,
    }
}

fn seconds(n: u64) -> Duration {
    Duration::from_secs(n)
}

#[test]
fn keeps_the_retention_period_and_compacts_older_revisions() {
    let mut policy = CompactionPolicy::new(limits(3_600, 10, u64::MAX), u64::MAX);
    let mut sim = Sim {
        revision: 1,
        compact_revision: -1,
        bytes_each: 100,
        live_bytes: 0,
    };
    // A revision each second.
    for now in 0..10_000 {
        sim.revision += 1;
        policy.observe(seconds(now), sim.revision);
        sim.settle(&policy, seconds(now));
        assert!(sim.revision - sim.compact_revision.max(1) >= 3_600.min(sim.revision - 1));
    }
    let kept = sim.revision - sim.compact_revision;
    assert!(
        kept <= 3_600 + 2 * 3_600 / i64::from(SAMPLES_PER_RETENTION),
        "{kept}"
    );
}

#[test]
fn keeps_the_minimum_number_of_revisions_regardless_of_age() {
    let mut policy = CompactionPolicy::new(limits(1, 50, u64::MAX), u64::MAX);
    let mut sim = Sim {
        revision: 200,
        compact_revision: -1,
        bytes_each: 100,
        live_bytes: 0,
    };
    policy.observe(seconds(0), sim.revision);
    sim.settle(&policy, seconds(0));
    assert_eq!(sim.compact_revision, -1, "it is not old yet");
    policy.observe(seconds(1_000), sim.revision);
    sim.settle(&policy, seconds(1_000));
    assert_eq!(sim.compact_revision, 150);
}

#[test]
fn the_byte_limit_wins_and_compacts_no_more_than_needed() {
    let policy = CompactionPolicy::new(limits(3_600, 10_000, 256 * MIB), u64::MAX);
    let mut sim = Sim {
        revision: 300,
        compact_revision: -1,
        bytes_each: MIB,
        live_bytes: 0,
    };
    sim.settle(&policy, seconds(0));
    let kept = sim.revision - sim.compact_revision;
    assert!((238..=241).contains(&kept), "{kept}");
}

#[test]
fn history_shrinks_as_live_data_fills_the_quota() {
    let quota = 160 * MIB;
    let policy = CompactionPolicy::new(limits(3_600, 10_000, 256 * MIB), quota);
    let mut sim = Sim {
        revision: 101,
        compact_revision: -1,
        bytes_each: MIB,
        live_bytes: 40 * MIB,
    };
    sim.settle(&policy, seconds(0));
    assert_eq!(sim.compact_revision, -1, "both fit the quota");
    sim.live_bytes = 100 * MIB;
    sim.settle(&policy, seconds(0));
    let history = sim.stats().history_bytes;
    assert!((40 * MIB..=50 * MIB).contains(&history), "{history}");
    sim.live_bytes = 2 * quota;
    sim.settle(&policy, seconds(0));
    assert_eq!(
        sim.compact_revision, sim.revision,
        "the newest stays readable"
    );
}

/// Compacts 5,000 revisions, with proposal number `fails_at` failing with `error`. Returns the
/// client's result and the compact revision.
fn compacted(fails_at: usize, error: ProposeError) -> (Result<Outcome, ProposeError>, i64) {
    let mut machine = Machine::new();
    for _ in 0..5_000 {
        machine.apply(&Proposal::new(Command::Put(PutOp::new("a", "v"))));
    }
    let to = machine.image().revision();
    let (machine, error) = (RefCell::new(machine), RefCell::new(Some(error)));
    let left = RefCell::new(fails_at);
    let propose = |proposal: Proposal| {
        let mut left = left.borrow_mut();
        let outcome = match *left {
            0 => Err(error.take().expect("nothing is tried after an error")),
            _ => Ok(machine.borrow_mut().apply(&proposal)),
        };
        *left = left.saturating_sub(1);
        std::future::ready(outcome)
    };
    let view = || HistoryStats::of(&machine.borrow().image());
    let result = compact_in_steps(view, propose, Caller::Anonymous, to).now_or_never();
    let gone = machine.borrow().image().compact_revision();
    (result.expect("nothing waits"), gone)
}

#[test]
fn a_partial_compaction_is_never_reported_as_not_proposed() {
    for error in [
        ProposeError::Overloaded,
        ProposeError::NotProposed("the disk is full".to_owned()),
        ProposeError::NotLeader { leader: None },
        ProposeError::NoQuorum,
        ProposeError::Stopped,
    ] {
        let (result, gone) = compacted(0, error.clone());
        assert_eq!((result.unwrap_err(), gone), (error.clone(), -1));
        let is_resumable = matches!(
            error,
            ProposeError::NotLeader { .. } | ProposeError::NoQuorum
        );
        let (result, gone) = compacted(1, error);
        assert_eq!(gone, 1 + STEP);
        let result = result.unwrap_err();
        let is_unknown = matches!(result, ProposeError::OutcomeUnknown(_));
        assert_eq!(is_unknown, !is_resumable, "{result}");
    }
    let (result, gone) = compacted(9, ProposeError::Overloaded);
    assert!(result.unwrap().result.is_ok());
    assert_eq!(gone, 5_001);
}

proptest! {
    /// For any sequence of writes and pauses: revisions within the retention period stay unless the
    /// byte limit is exceeded, the byte limit holds, and the number of samples is bounded.
    #[test]
    fn retention_and_size_limits_hold(
        keep in 0_u64..5_000,
        min_revisions in 0_u64..500,
        max_bytes in 0_u64..2_000_000,
        bytes_each in 1_u64..5_000,
        steps in prop::collection::vec((0_u64..400, 0_i64..300), 1..200),
    ) {
        let mut policy = CompactionPolicy::new(limits(keep, min_revisions, max_bytes), u64::MAX);
        let mut sim = Sim { revision: 1, compact_revision: -1, bytes_each, live_bytes: 0 };
        let mut now = 0;
        // The last time at which each revision was the newest.
        let mut newest_at: Vec<(u64, i64)> = Vec::new();
        for (pause, writes) in steps {
            now += pause;
            sim.revision += writes;
            newest_at.push((now, sim.revision));
            policy.observe(seconds(now), sim.revision);
            let over = sim.stats().history_bytes > max_bytes;
            let before = sim.compact_revision;
            sim.settle(&policy, seconds(now));
            prop_assert!(policy.samples.len() <= SAMPLES_PER_RETENTION as usize + 2);
            prop_assert!(sim.stats().history_bytes <= max_bytes.max(bytes_each));
            if !over && sim.compact_revision > before {
                // Everything within the retention period is still readable.
                let old_enough = newest_at
                    .iter()
                    .any(|(at, revision)| now - at >= keep && *revision >= sim.compact_revision);
                prop_assert!(old_enough, "{} was compacted too early", sim.compact_revision);
                let left = u64::try_from(sim.revision - sim.compact_revision).unwrap();
                prop_assert!(left >= min_revisions);
            }
        }
    }
}

#[test]
fn leases_reduce_the_space_for_history() {
    let mut machine = Machine::new();
    let before = HistoryStats::of(&machine.image()).live_bytes;
    let (id, ttl, age_ms) = (1, 60, 0);
    let grant = Command::Grant(store_mvcc::GrantOp { id, ttl, age_ms });
    machine.apply(&Proposal::new(grant)).result.unwrap();
    assert!(HistoryStats::of(&machine.image()).live_bytes > before);
}
