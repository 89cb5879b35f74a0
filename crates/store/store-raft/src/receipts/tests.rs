//! No id is applied twice, whatever is dropped, stored or loaded in between.

use std::collections::BTreeMap;

use model::Version;
use proptest::prelude::*;
use store_mvcc::{
    Command, CommandError, DeleteOp, GrantOp, KeyRange, Machine, Op, Outcome, Proposal, PutOp,
    RangeOp, SetVersionOp, TxnOp,
};

use super::recorder::Recorder;
use super::*;

struct Log {
    machine: Machine,
    recorder: Recorder,
    index: u64,
    uptime: u64,
}

impl Log {
    fn new() -> Self {
        let mut log = Self {
            machine: Machine::new(),
            recorder: Recorder::new(Receipts::default()),
            index: 0,
            uptime: 0,
        };
        log.set_version(5, false);
        log
    }

    fn set_version(&mut self, minor: u16, downgrade: bool) {
        let version = Version { major: 0, minor };
        self.apply(
            Command::SetClusterVersion(SetVersionOp { version, downgrade }),
            None,
        )
        .result
        .unwrap();
    }

    fn id(&self) -> ProposalId {
        ProposalId {
            position: self.index,
            nonce: self.index % 3,
            ..ProposalId::default()
        }
    }

    fn apply(&mut self, command: Command, id: Option<&ProposalId>) -> Outcome {
        self.index += 1;
        self.recorder.receipts.advance_clock(1, self.uptime);
        let proposal = Proposal {
            id: id.cloned(),
            ..Proposal::new(command)
        };
        let outcome = self
            .recorder
            .apply(&mut self.machine, self.index, &proposal);
        self.recorder.finish_entry(&self.machine, self.index);
        outcome
    }

    fn find(&self, id: &ProposalId) -> Option<Receipt> {
        self.recorder.receipts.find(&Caller::Anonymous, id)
    }
}

fn put(bytes: usize) -> PutOp {
    PutOp {
        prev_kv: true,
        ..PutOp::new("k", vec![0; bytes])
    }
}

fn command(kind: u8) -> Command {
    let read = Op::Range(RangeOp::new(KeyRange::all()));
    let txn = |success| TxnOp {
        success,
        ..TxnOp::default()
    };
    match kind {
        0 => Command::Put(put(5_000)),
        1 => Command::Delete(DeleteOp {
            range: KeyRange::key("k"),
            prev_kv: true,
        }),
        2 => Command::Txn(txn(vec![
            Op::Put(put(1)),
            Op::Txn(Box::new(txn(vec![read]))),
        ])),
        3 => Command::Grant(GrantOp {
            id: 7,
            ttl: 9,
            age_ms: 0,
        }),
        4 => Command::Revoke { lease: 7 },
        _ => Command::Txn(TxnOp::default()),
    }
}

proptest! {
    #![proptest_config(ProptestConfig { cases: 64, rng_seed: prop::test_runner::RngSeed::Fixed(1), ..ProptestConfig::default() })]

    #[test]
    fn an_id_is_applied_once_and_keeps_its_result(
        steps in prop::collection::vec((0..12_usize, 0..6_u8, 0..60_u64, any::<bool>()), 0..60),
    ) {
        let (mut log, mut ids, mut used) = (Log::new(), Vec::new(), BTreeMap::new());
        let (mut rows, mut stored) = (BTreeMap::new(), Receipts::default());
        for (age, kind, pause, restarts) in steps {
            ids.insert(0, (log.id(), log.uptime));
            let (id, made_at) = ids[age % ids.len()].clone();
            let id = ProposalId { cancels: kind == 5, ..id };
            log.uptime += pause;
            let outcome = log.apply(command(kind), Some(&id));
            if outcome.result.is_ok() {
                let receipt = match id.cancels {
                    true => Receipt::Cancelled,
                    false => Receipt::Applied { outcome, note: None },
                };
                prop_assert_eq!(used.insert(id.position, receipt), None);
            }
            if restarts {
                let now = &log.recorder.receipts;
                now.dropped_since(&stored).for_each(|number| _ = rows.remove(&number));
                rows.extend(now.parts_since(&stored));
                stored = Receipts::default();
                rows.values().for_each(|part| stored.load(part.clone()).unwrap());
                prop_assert_eq!(&stored, now);
                log.recorder = Recorder::new(stored.clone());
            }
            match log.find(&id) {
                Some(Receipt::Expired) => prop_assert!(log.uptime - made_at > SECONDS_MAX),
                found => prop_assert_eq!(found.as_ref(), used.get(&id.position)),
            }
        }
    }
}

#[test]
fn an_id_that_may_have_been_forgotten_is_refused() {
    let causes: [fn(&mut Log); 3] = [
        |log| {
            log.uptime += SECONDS_MAX + PAGE_SECONDS;
            log.apply(command(0), None);
        },
        |log| {
            for _ in 0..100 {
                log.uptime += 2;
                log.apply(Command::Put(put(100_000)), Some(&log.id()));
                assert!(log.recorder.receipts.bytes() <= BYTES_MAX);
            }
        },
        |log| {
            log.set_version(4, true);
            assert_eq!(log.recorder.receipts, Receipts::default());
            log.set_version(4, false);
            log.set_version(5, false);
        },
    ];
    for forget in causes {
        let mut log = Log::new();
        let id = log.id();
        log.apply(command(0), Some(&id)).result.unwrap();
        forget(&mut log);
        assert_eq!(log.find(&id), Some(Receipt::Expired));
        let future = ProposalId {
            position: u64::MAX,
            ..log.id()
        };
        for id in [id, future] {
            assert_eq!(
                log.apply(command(0), Some(&id)).result,
                Err(CommandError::ExpiredId)
            );
        }
    }
}

#[test]
fn a_large_result_is_not_kept_but_its_id_is() {
    let mut log = Log::new();
    log.apply(Command::Put(put(200_000)), None);
    let id = log.id();
    log.apply(command(0), Some(&id)).result.unwrap();
    assert_eq!(log.find(&id), Some(Receipt::TooLarge));
    assert_eq!(
        log.apply(command(0), Some(&id)).result,
        Err(CommandError::RepeatedId)
    );
}

#[test]
fn a_burst_of_large_results_displaces_no_other() {
    let mut log = Log::new();
    let id = log.id();
    log.apply(command(0), Some(&id));
    for _ in 0..200 {
        log.apply(Command::Put(put(100_000)), Some(&log.id()));
    }
    assert!(matches!(log.find(&id), Some(Receipt::Applied { .. })));
}

#[test]
fn a_new_leader_with_another_clock_drops_nothing() {
    let mut log = Log::new();
    let id = log.id();
    log.apply(command(0), Some(&id));
    log.recorder.receipts.advance_clock(2, 1_000_000);
    log.recorder.receipts.drop_old_pages();
    assert!(matches!(log.find(&id), Some(Receipt::Applied { .. })));
}

#[test]
fn pruning_the_index_forgets_no_id_that_is_still_valid() {
    let (mut log, mut ids) = (Log::new(), Vec::new());
    for number in 0..10_000 {
        log.uptime = number / 10;
        ids.push(log.id());
        log.apply(Command::Put(put(1)), ids.last()).result.unwrap();
    }
    let errors = ids.iter().map(|id| {
        log.apply(Command::Put(put(1)), Some(id))
            .result
            .unwrap_err()
    });
    let mut errors = Vec::from_iter(errors);
    errors.dedup();
    assert_eq!(errors, [CommandError::ExpiredId, CommandError::RepeatedId]);
}
