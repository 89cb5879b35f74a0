//! Compares the key history with a plain list of all states, under random writes, policies,
//! floods, compactions, trims, rebuilds and restores.

#![cfg(test)]

#[path = "key_history/rules.rs"]
mod rules;
#[path = "key_history/undo.rs"]
mod undo;

use std::collections::BTreeMap;
use std::sync::Arc;

use bytes::Bytes;
use model::{KEY_POLICY_PREFIX, Version};
use proptest::prelude::*;
use proptest::test_runner::RngSeed;
use store_mvcc::{
    Command, Content, DeleteOp, GrantOp, Image, KeyChange, KeyHistory, KeyRange, KeyVersion,
    KeysOp, Machine, Op, Proposal, PutOp, RestoreError, RestoreTarget, SetVersionOp, TxnOp,
};

const KEYS: [&str; 6] = ["a/1", "a/2", "a/b", "a/b/1", "a/b/2", "c"];
const PREFIXES: [&str; 4] = ["a/", "a/b/", "a/b", ""];
const VERSIONS: usize = 3;
/// The history that a full store keeps, in bytes.
const FLOOR: u64 = 32_000;

type State = BTreeMap<Bytes, Bytes>;

#[derive(Debug, Clone)]
enum Step {
    Put(&'static str),
    /// Puts the key's current value again, this many times.
    Repeat(&'static str, usize),
    /// Puts this many different values.
    Churn(&'static str, usize),
    Flood(Flood),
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
    /// Erases what the key's n-th latest put wrote.
    ErasePut(&'static str, usize),
    Downgrade,
    Upgrade,
}

/// Fills the quota with keys whose names start with `prefix`.
#[derive(Debug, Clone, Copy)]
struct Flood {
    prefix: &'static str,
    keys: usize,
    value_bytes: usize,
    is_deleted: bool,
}

/// Many small keys or a few large values: under another policy, in a directory, or among other keys.
fn flood() -> impl Strategy<Value = Step> {
    let prefix = prop::sample::select(&["other/", "a/tmp/", "a/tmp-", "a/"][..]);
    let shape = prop::sample::select(&[(200, 1), (20, 4_000), (2, 50_000)][..]);
    (prefix, shape, any::<bool>()).prop_map(|(prefix, (keys, value_bytes), is_deleted)| {
        Step::Flood(Flood {
            prefix,
            keys,
            value_bytes,
            is_deleted,
        })
    })
}

/// The steps after which the first policy still promises all its versions.
fn ordinary_step() -> impl Strategy<Value = Step> {
    let (key, prefix) = (
        || prop::sample::select(&KEYS[..]),
        || prop::sample::select(&PREFIXES[..2]),
    );
    prop_oneof![
        8 => key().prop_map(Step::Put),
        2 => (key(), 1..3_usize).prop_map(|(key, times)| Step::Repeat(key, times)),
        1 => key().prop_map(|key| Step::Churn(key, VERSIONS + 1)),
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
        1 => flood(),
        2 => (prefix(), 1..5_usize).prop_map(|(prefix, versions)| Step::SetPolicy(prefix, versions)),
        1 => prefix().prop_map(Step::DeletePolicy),
        2 => prefix().prop_map(Step::DropScope),
        1 => (0..9_usize).prop_map(Step::Expire),
        1 => (1..900_u64).prop_map(Step::Shrink),
        1 => prop::sample::select(&KEYS[..]).prop_map(Step::Erase),
        2 => (prop::sample::select(&KEYS[..]), 0..4_usize).prop_map(|(key, back)| Step::ErasePut(key, back)),
        1 => prop_oneof![Just(Step::Downgrade), Just(Step::Upgrade)],
    ]
}

/// Revision n is written at the time 10 n, by the author n.
struct Run {
    machine: Machine,
    /// The values without leases, by revision.
    states: Vec<State>,
    /// The revision and key of each single put without a lease.
    puts: Vec<(usize, Bytes)>,
    /// What a backend would hold.
    rows: BTreeMap<u64, (Bytes, Arc<KeyVersion>)>,
    stored: KeyHistory,
}

impl Run {
    fn new(steps: &[Step]) -> Self {
        let mut run = Self {
            machine: Machine::new(),
            states: vec![State::new(); 2],
            puts: Vec::new(),
            rows: BTreeMap::new(),
            stored: KeyHistory::default(),
        };
        run.set_version(Version::CURRENT, false);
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
        let image = self.machine.image();
        let mut scopes = image.key_history().scopes().iter();
        assert_eq!(
            image.key_history().covers(&command),
            scopes.any(|it| command.writes_below(&it.prefix))
        );
        if let Command::Put(PutOp { key, lease: 0, .. }) = &command {
            self.puts.push((next, key.clone()));
        }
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
            Step::Repeat(key, times) => {
                for kv in image.get(key.as_bytes()).iter().cycle().take(times) {
                    let put = PutOp {
                        lease: kv.lease,
                        ..PutOp::new(key, kv.shared_value())
                    };
                    self.apply(Command::Put(put), None);
                }
            }
            Step::Churn(key, times) => (0..times).for_each(|_| self.step(&Step::Put(key))),
            Step::Flood(flood) => self.flood(flood),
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
                self.shrink(image.key_history_bytes().saturating_sub(bytes));
            }
            Step::Erase(key) => self.erase_all(key),
            Step::ErasePut(key, back) => self.erase_put(key, back),
            Step::Downgrade => self.downgrade_to(5),
            Step::Upgrade => self.set_version(Version::CURRENT, false),
        }
    }

    /// Goes down to 0.`minor`, one version at a time.
    fn downgrade_to(&mut self, minor: u16) {
        for minor in (minor..self.machine.image().cluster_version().minor).rev() {
            self.set_version(Version { major: 0, minor }, true);
            self.set_version(Version { major: 0, minor }, false);
        }
    }

    fn set_version(&mut self, version: Version, downgrade: bool) {
        let op = SetVersionOp { version, downgrade };
        self.apply(Command::SetClusterVersion(op), None);
    }

    /// Does what the server does.
    fn erase(&mut self, key: &'static str, revision: Option<i64>) {
        let plan = self.machine.image().plan_erasure(&key.into(), revision);
        if let (Some(&first), Some(&last)) = (plan.revisions.first(), plan.revisions.last()) {
            self.compact(plan.compact_revision);
            self.change_history(Some(KeysOp::Erase {
                key: key.into(),
                revisions: first..=last,
            }));
        }
    }

    fn erase_all(&mut self, key: &'static str) {
        self.erase(key, None);
        let mut changes = self.changes(key);
        // 0.5 records the repeats of the current value.
        let current = self.states.last().unwrap().get(key.as_bytes());
        let is_repeat = |it: &&KeyChange| it.before == it.after && it.after.value() == current;
        changes.drain(..changes.iter().take_while(is_repeat).count());
        assert!(changes.iter().all(|it| it.before.value().is_none()));
        assert!(changes.iter().skip(1).all(|it| it.after.value().is_none()));
    }

    fn erase_put(&mut self, key: &'static str, back: usize) {
        let puts = self.puts.iter().rev().filter(|(_, put)| put == key);
        let Some(written) = puts.map(|(revision, _)| *revision).nth(back) else {
            return;
        };
        let states = self.states.clone();
        let value = |revision: usize| states[revision].get(key.as_bytes());
        let holds = |revision: &usize| value(*revision) == value(written);
        let first = (1..=written).rev().take_while(holds).last().unwrap();
        let last = (written..states.len()).take_while(holds).last().unwrap();
        let before = self.machine.image();
        self.erase(key, Some(written as i64));
        let image = self.machine.image();
        if last + 1 == states.len() {
            assert_eq!(image, before, "the current value is never erased");
            return;
        }
        let is_known = |image: &Image, revision: usize| {
            let target = RestoreTarget::Revision(revision as i64);
            image.plan_restore(&KeyRange::key(key), target).is_ok()
        };
        if is_known(&before, written) {
            assert!((first..=last).all(|revision| !is_known(&image, revision)));
        }
        let mut lost = before.key_history().delta_since(image.key_history());
        lost.retain(|_, row| row.as_ref().unwrap().1.content.value() != value(written));
        assert_eq!(lost, BTreeMap::new(), "other values are kept");
    }

    fn changes(&self, key: &'static str) -> Vec<KeyChange> {
        let image = self.machine.image();
        image.key_changes(&KeyRange::key(key), i64::MAX, b"", 999)
    }

    /// The store is full after each of its two writes.
    fn flood(&mut self, flood: Flood) {
        let (first, value) = (self.states.len(), Bytes::from(vec![0; flood.value_bytes]));
        let name = |number| {
            let letter = char::from(b"3x0z"[number % 4]);
            format!("{}{letter}{first}.{number}", flood.prefix)
        };
        let keys = Vec::from_iter((0..flood.keys).map(name));
        for half in keys.chunks(flood.keys / 2) {
            let put = |key: &String| Op::Put(PutOp::new(key.clone(), value.clone()));
            self.transact(half.iter().map(put).collect());
            self.compact(self.machine.meta().revision);
            while self.shrink(FLOOR) {}
            let image = self.machine.image();
            assert!(image.key_history_bytes() <= FLOOR || image.cluster_version() < Version::FLOOR);
        }
        if flood.is_deleted {
            let delete = |key| Op::Delete(DeleteOp::new(KeyRange::key(key)));
            self.transact(keys.into_iter().map(delete).collect());
        }
    }

    /// Takes one step towards `target` bytes, unless the history fits already.
    fn shrink(&mut self, target: u64) -> bool {
        let image = self.machine.image();
        let history = image.key_history();
        // The leader plans nothing below the floor.
        if image.cluster_version() < Version::FLOOR {
            return false;
        }
        let step = history.plan_shrinking(target);
        assert_eq!(step.is_some(), image.key_history_bytes() > target);
        let Some(step) = step else {
            return false;
        };
        self.change_history(Some(step.op));
        let after = self.machine.image();
        assert!(after.key_history_bytes() < image.key_history_bytes());
        let mut dropped = history
            .delta_since(after.key_history())
            .into_values()
            .flatten();
        assert!(dropped.all(|(key, _)| key.starts_with(&step.prefix)));
        true
    }

    fn transact(&mut self, success: Vec<Op>) {
        let txn = TxnOp {
            success,
            ..TxnOp::default()
        };
        self.apply(Command::Txn(txn), None);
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
            self.transact(restored.values.into_iter().map(write).collect());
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
        assert_eq!(rebuilt.key_policies(), image.key_policies());
        self.machine = Machine::from_image(rebuilt);
    }

    fn difference(&self, range: &KeyRange, revision: usize) -> BTreeMap<Bytes, Option<Bytes>> {
        let (then, now) = (&self.states[revision], self.states.last().unwrap());
        let keys = (then.keys().chain(now.keys()))
            .filter(|&key| range.contains(key) && then.get(key) != now.get(key));
        keys.map(|key| (key.clone(), then.get(key).cloned()))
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
            let difference = self.difference(range, revision);
            for target in [
                RestoreTarget::Revision(revision as i64),
                RestoreTarget::Time(10 * revision as u64),
                RestoreTarget::Time(10 * revision as u64 + 5),
            ] {
                let Ok(restored) = image.plan_partial_restore(range, target) else {
                    continue;
                };
                let mut expected = difference.clone();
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
        let changes = image.key_changes(range, i64::MAX, b"", 99_999);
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
            if KEYS.iter().any(|key| change.key == key) {
                let page = image.key_changes(range, change.at.revision, &change.key, 2);
                assert!(page.iter().eq(changes[index + 1..].iter().take(2)));
            }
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
    let (image, keys) = (run.machine.image(), &KEYS[..5]);
    for key in keys {
        let changes = image.key_changes(&KeyRange::key(*key), i64::MAX, b"", 999);
        // A repeated put hides which revision before the policy wrote the value.
        let listed = changes.iter().map(|it| it.at.revision);
        let expected = run.revisions_of(key).into_iter().take(VERSIONS + 1);
        assert_eq!(
            Vec::from_iter(listed.filter(|it| *it > 3)),
            Vec::from_iter(expected.filter(|it| *it > 3))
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
        let put = PutOp::new("a/1", time_ms.to_string());
        machine.apply(&Proposal::new(Command::Put(put)));
    }
    let planned = machine
        .image()
        .plan_restore(&KeyRange::prefix("a/"), RestoreTarget::Time(200));
    assert_eq!(planned, Err(RestoreError::AmbiguousTime));
}
