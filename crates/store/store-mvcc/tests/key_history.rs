//! Compares the key history with a plain list of all states, under random writes, policies,
//! compactions, trims, rebuilds and restores.

#![cfg(test)]

use std::collections::BTreeMap;
use std::sync::Arc;

use bytes::Bytes;
use model::KEY_POLICY_PREFIX;
use proptest::prelude::*;
use proptest::test_runner::RngSeed;
use store_mvcc::{
    Command, Content, DeleteOp, GrantOp, Image, KeyHistory, KeyRange, KeyVersion, KeysOp, Machine,
    Op, Proposal, PutOp, RestoreError, RestoreTarget, SetVersionOp, TxnOp,
};

const KEYS: [&str; 5] = ["a/1", "a/2", "a/b/1", "a/b/2", "c"];
const PREFIXES: [&str; 3] = ["a/", "a/b/", ""];
const VERSIONS: usize = 3;

type State = BTreeMap<Bytes, Bytes>;

#[derive(Debug, Clone)]
enum Step {
    Put(&'static str),
    PutLeased(&'static str),
    Delete(&'static str),
    Compact(usize),
    Restore(&'static str, usize),
    Rebuild,
    SetPolicy(&'static str, usize),
    DeletePolicy(&'static str),
    DropScope(&'static str),
    Expire(usize),
    Shrink(u64),
    Erase(&'static str),
}

/// The steps after which the first policy still promises all its versions.
fn ordinary_step() -> impl Strategy<Value = Step> {
    let (key, prefix) = (
        || prop::sample::select(&KEYS[..]),
        || prop::sample::select(&PREFIXES[..2]),
    );
    prop_oneof![
        8 => key().prop_map(Step::Put),
        1 => key().prop_map(Step::PutLeased),
        2 => prop_oneof![key(), prefix()].prop_map(Step::Delete),
        3 => (0..3_usize).prop_map(Step::Compact),
        2 => (prefix(), 0..9_usize).prop_map(|(prefix, back)| Step::Restore(prefix, back)),
        1 => Just(Step::Rebuild),
    ]
}

fn any_step() -> impl Strategy<Value = Step> {
    let prefix = || prop::sample::select(&PREFIXES[..]);
    prop_oneof![
        20 => ordinary_step(),
        2 => (prefix(), 1..5_usize).prop_map(|(prefix, versions)| Step::SetPolicy(prefix, versions)),
        1 => prefix().prop_map(Step::DeletePolicy),
        2 => prefix().prop_map(Step::DropScope),
        1 => (0..9_usize).prop_map(Step::Expire),
        1 => (1..900_u64).prop_map(Step::Shrink),
        1 => prop::sample::select(&KEYS[..]).prop_map(Step::Erase),
    ]
}

/// Revision n is written at the time 10 n, by the author n.
struct Run {
    machine: Machine,
    /// The values without leases, by revision.
    states: Vec<State>,
    /// What a backend would hold.
    rows: BTreeMap<u64, (Bytes, Arc<KeyVersion>)>,
    stored: KeyHistory,
}

impl Run {
    fn new(steps: &[Step]) -> Self {
        let mut run = Self {
            machine: Machine::new(),
            states: vec![State::new(); 2],
            rows: BTreeMap::new(),
            stored: KeyHistory::default(),
        };
        run.apply(
            Command::SetClusterVersion(SetVersionOp {
                version: KeysOp::SINCE,
                downgrade: false,
            }),
            None,
        );
        run.apply(
            Command::Grant(GrantOp {
                id: 7,
                ttl: 60,
                age_ms: 0,
            }),
            None,
        );
        for step in [Step::Put("a/1"), Step::SetPolicy("a/", VERSIONS)]
            .iter()
            .chain(steps)
        {
            run.step(step);
        }
        run
    }

    fn apply(&mut self, command: Command, keys: Option<KeysOp>) {
        let next = self.states.len();
        self.machine.set_time(10 * next as u64);
        let outcome = self.machine.apply(&Proposal {
            config_guard: Some(self.machine.meta().config_revision),
            author: Some(next.to_string().into()),
            keys: keys.map(Box::new),
            ..Proposal::new(command)
        });
        outcome.result.unwrap();
        if outcome.revision == next as i64 {
            let (image, all) = (self.machine.image(), KeyRange::all());
            self.states.push(
                image
                    .unleased(&all)
                    .map(|kv| (kv.shared_key(), kv.shared_value()))
                    .collect(),
            );
        }
    }

    fn change_history(&mut self, op: Option<KeysOp>) {
        let before = self.machine.meta();
        self.apply(Command::Txn(TxnOp::default()), op);
        assert_eq!(self.machine.meta(), before, "it takes no revision");
    }

    fn compact(&mut self, revision: i64) {
        if revision > self.machine.meta().compact_revision {
            self.apply(Command::Compact { revision }, None);
        }
    }

    fn step(&mut self, step: &Step) {
        let (image, next) = (self.machine.image(), self.states.len());
        let (history, earlier) = (image.key_history(), |back| {
            (next - 1).saturating_sub(back).max(1)
        });
        let delete = |range| Command::Delete(DeleteOp::new(range));
        let policy_key = |prefix: &str| format!("{KEY_POLICY_PREFIX}{}", prefix.len());
        match *step {
            Step::Put(key) => self.apply(Command::Put(PutOp::new(key, next.to_string())), None),
            Step::PutLeased(key) => self.apply(
                Command::Put(PutOp {
                    lease: 7,
                    ..PutOp::new(key, "leased")
                }),
                None,
            ),
            Step::Delete(prefix) => self.apply(delete(KeyRange::prefix(prefix)), None),
            Step::Compact(back) => self.compact(earlier(back) as i64),
            Step::Restore(prefix, back) => self.restore(&KeyRange::prefix(prefix), earlier(back)),
            Step::Rebuild => self.rebuild(),
            Step::SetPolicy(prefix, versions) => {
                let policy =
                    format!(r#"{{"prefix":"{prefix}","history":{{"versions":{versions}}}}}"#);
                self.apply(Command::Put(PutOp::new(policy_key(prefix), policy)), None);
            }
            Step::DeletePolicy(prefix) => {
                self.apply(delete(KeyRange::key(policy_key(prefix))), None)
            }
            Step::DropScope(prefix) => self.change_history(Some(KeysOp::DropScope(prefix.into()))),
            Step::Expire(back) => {
                for scope in history.scopes() {
                    let time_ms = 10 * earlier(back) as u64;
                    self.change_history(history.plan_expiry(scope, time_ms));
                    assert_eq!(
                        self.machine
                            .image()
                            .key_history()
                            .plan_expiry(scope, time_ms),
                        None
                    );
                }
            }
            Step::Shrink(bytes) => {
                self.change_history(history.plan_shrinking(bytes));
                assert!(
                    self.machine.image().key_history_bytes() < image.key_history_bytes().max(1)
                );
            }
            Step::Erase(key) => {
                self.compact(image.plan_erasure(&key.into(), None).compact_revision);
                self.change_history(Some(KeysOp::Erase {
                    key: key.into(),
                    revisions: 0..=i64::MAX,
                }));
                let changes =
                    self.machine
                        .image()
                        .key_changes(&KeyRange::key(key), i64::MAX, b"", 999);
                assert!(changes.iter().all(|it| it.before.value().is_none()));
                assert!(changes.iter().skip(1).all(|it| it.after.value().is_none()));
            }
        }
    }

    fn restore(&mut self, range: &KeyRange, revision: usize) {
        if let Ok(restored) = self
            .machine
            .image()
            .plan_restore(range, RestoreTarget::Revision(revision as i64))
        {
            let write = |(key, value): (Bytes, Option<Bytes>)| match value {
                Some(value) => Op::Put(PutOp::new(key, value)),
                None => Op::Delete(DeleteOp::new(KeyRange::key(key))),
            };
            let success = restored.values.into_iter().map(write).collect();
            self.apply(
                Command::Txn(TxnOp {
                    success,
                    ..TxnOp::default()
                }),
                None,
            );
            assert_eq!(self.difference(range, revision), BTreeMap::new());
        }
    }

    /// Continues from the rows that the deltas have left.
    fn rebuild(&mut self) {
        let image = self.machine.image();
        for (number, row) in image.key_history().delta_since(&self.stored) {
            match row {
                Some(row) => self.rows.insert(number, row),
                None => self.rows.remove(&number),
            };
        }
        self.stored = KeyHistory::new(
            image.key_history().scopes().to_vec(),
            image.key_history().last_number(),
        );
        for (key, version) in self.rows.values() {
            self.stored.push(key, KeyVersion::clone(version));
        }
        let rebuilt = Image::from_key_values(
            image.meta(),
            image.key_values().cloned(),
            image.leases().copied(),
        );
        let rebuilt = rebuilt.unwrap().with_key_history(self.stored.clone());
        assert_eq!(rebuilt, image);
        self.machine = Machine::from_image(rebuilt);
    }

    fn difference(&self, range: &KeyRange, revision: usize) -> BTreeMap<Bytes, Option<Bytes>> {
        let (then, now) = (&self.states[revision], self.states.last().unwrap());
        let keys = KEYS
            .map(Bytes::from)
            .into_iter()
            .filter(|key| range.contains(key) && then.get(key) != now.get(key));
        keys.map(|key| (key.clone(), then.get(&key).cloned()))
            .collect()
    }

    /// The revisions that changed `key`, newest first.
    fn revisions_of(&self, key: &str) -> Vec<i64> {
        let value = |revision: usize| self.states[revision].get(key.as_bytes());
        (1..self.states.len())
            .rev()
            .filter(|&it| value(it) != value(it - 1))
            .map(|it| it as i64)
            .collect()
    }

    fn assert_truthful(&self, range: &KeyRange) {
        let image = self.machine.image();
        for revision in 1..self.states.len() {
            for target in [
                RestoreTarget::Revision(revision as i64),
                RestoreTarget::Time(10 * revision as u64),
                RestoreTarget::Time(10 * revision as u64 + 5),
            ] {
                let Ok(restored) = image.plan_partial_restore(range, target) else {
                    continue;
                };
                let mut expected = self.difference(range, revision);
                expected.retain(|key, value| {
                    let is_forgotten = restored.forgotten_revision.is_some()
                        && value.is_some()
                        && !self.states.last().unwrap().contains_key(key)
                        && !restored.values.contains_key(key);
                    !is_forgotten && restored.lacking.binary_search(key).is_err()
                });
                assert_eq!(restored.values, expected, "{range:?} {target:?}");
            }
            if revision as i64 >= image.oldest_restorable(range) {
                let target = RestoreTarget::Revision(revision as i64);
                image.plan_restore(range, target).unwrap();
            }
        }
        let changes = image.key_changes(range, i64::MAX, b"", 999);
        for (index, change) in changes.iter().enumerate() {
            let revision = usize::try_from(change.at.revision).unwrap();
            for (content, state) in [&change.before, &change.after]
                .into_iter()
                .zip(&self.states[revision - 1..])
            {
                if !matches!(content, Content::Unknown | Content::Erased) {
                    assert_eq!(content.value(), state.get(&change.key), "{change:?}");
                }
            }
            let page = image.key_changes(range, change.at.revision, &change.key, 2);
            assert!(page.iter().eq(changes[index + 1..].iter().take(2)));
        }
    }
}

proptest! {
    #![proptest_config(ProptestConfig { cases: 300, rng_seed: RngSeed::Fixed(82), ..ProptestConfig::default() })]

    #[test]
    fn the_history_never_contradicts_the_list_of_states(steps in prop::collection::vec(any_step(), 0..60)) {
        let mut run = Run::new(&steps);
        run.rebuild();
        for range in PREFIXES.map(KeyRange::prefix).into_iter().chain(KEYS.map(KeyRange::key)) {
            run.assert_truthful(&range);
        }
    }

    #[test]
    fn a_policy_keeps_exactly_its_versions(steps in prop::collection::vec(ordinary_step(), 0..60)) {
        assert_complete(Run::new(&steps));
    }
}

fn assert_complete(mut run: Run) {
    run.step(&Step::Compact(0));
    let (image, keys) = (run.machine.image(), &KEYS[..4]);
    for key in keys {
        let changes = image.key_changes(&KeyRange::key(*key), i64::MAX, b"", 999);
        let listed = Vec::from_iter(changes.iter().map(|it| it.at.revision));
        assert_eq!(
            listed,
            Vec::from_iter(run.revisions_of(key).into_iter().take(VERSIONS + 1))
        );
        for change in changes.iter().filter(|it| it.at.revision > 3) {
            assert_eq!(
                change.author.as_deref(),
                Some(&*change.at.revision.to_string())
            );
        }
    }
    for revision in 3..=image.revision() {
        let is_dropped = |key: &&str| {
            let all = run.revisions_of(key);
            all.get(VERSIONS).is_some_and(|kept| revision < *kept) && all.last() <= Some(&revision)
        };
        let lacking = Vec::from_iter(keys.iter().copied().filter(is_dropped).map(Bytes::from));
        let planned =
            image.plan_restore(&KeyRange::prefix("a/"), RestoreTarget::Revision(revision));
        assert_eq!(
            planned.err(),
            (!lacking.is_empty()).then_some(RestoreError::Lacking(lacking))
        );
    }
}

#[test]
fn a_deleted_policy_keeps_its_versions_within_a_stricter_one() {
    let mut steps = vec![Step::SetPolicy("", 1), Step::DeletePolicy("a/")];
    steps.extend(vec![Step::Put("a/1"); 9]);
    assert_complete(Run::new(&steps));
}

#[test]
fn a_time_is_refused_if_the_clocks_disagreed() {
    let mut machine = Run::new(&[]).machine;
    for time_ms in [9_000, 100] {
        machine.set_time(time_ms);
        machine.apply(&Proposal::new(Command::Put(PutOp::new("a/1", "x"))));
    }
    let planned = machine
        .image()
        .plan_restore(&KeyRange::prefix("a/"), RestoreTarget::Time(200));
    assert_eq!(planned, Err(RestoreError::AmbiguousTime));
}
