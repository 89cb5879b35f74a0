//! Checks deep trees against a plain map, and counts the nodes that reads visit.

use std::cell::Cell;
use std::collections::BTreeMap;

use bytes::Bytes;
use proptest::collection::vec;
use proptest::prelude::*;
use proptest::test_runner::RngSeed;

use super::node::WIDTH_MIN;
use super::*;
use crate::{
    Command, DeleteOp, Image, Machine, Proposal, PutOp, RangeOp, RangeResult, config_history,
};

thread_local!(static VISITS: Cell<usize> = const { Cell::new(0) });

pub(super) fn record_visit() {
    VISITS.set(VISITS.get() + 1);
}

/// The result of `op`, and the number of nodes that it visited.
fn read(machine: &Machine, op: &RangeOp) -> (RangeResult, usize) {
    VISITS.set(0);
    (machine.image().range(op).unwrap(), VISITS.get())
}

fn put(machine: &mut Machine, key: impl Into<Bytes>) -> i64 {
    machine
        .apply(&Proposal::internal(Command::Put(PutOp::new(key, ""))))
        .revision
}

fn delete(machine: &mut Machine, range: KeyRange) {
    let proposal = Proposal {
        config_guard: Some(machine.image().config_revision()),
        ..Proposal::internal(Command::Delete(DeleteOp::new(range)))
    };
    machine.apply(&proposal).result.unwrap();
}

/// Also asserts that the tree is balanced.
fn height(node: &Node) -> usize {
    let Node::Branch(children) = node else {
        return 1;
    };
    assert!(
        children
            .iter()
            .all(|it| (WIDTH_MIN..=WIDTH_MAX).contains(&it.node.width()))
    );
    let heights = Vec::from_iter(children.iter().map(|it| height(&it.node)));
    assert!(heights.iter().all(|it| *it == heights[0]));
    heights[0] + 1
}

const KEYS: usize = 1_000;

/// Short, hidden and long keys.
fn key(number: usize) -> Bytes {
    let prefixes = [
        "/a\0",
        "/skein/internal/history/",
        "/skein/internal/nodes/",
        config_history::RECORD_PREFIX,
        "/this prefix makes keys too long to be stored in a branch/",
    ];
    format!("{}{}", prefixes[number % prefixes.len()], number % KEYS).into()
}

fn range() -> impl Strategy<Value = KeyRange> {
    let key = || (0..KEYS).prop_map(key);
    let end = prop_oneof![4 => key(), 1 => Just(Bytes::new()), 1 => Just(Bytes::from("\0"))];
    (key(), end).prop_map(|(start, end)| KeyRange::from_etcd(start, end))
}

/// `model` has the mod revision of each key that existed at the revision of `op`.
fn assert_matches(image: &Image, op: &RangeOp, model: &BTreeMap<Bytes, i64>) {
    let hides = config_history::hides_keys(&op.range);
    let is_visible =
        |key: &[u8]| op.range.contains(key) && !(hides && config_history::is_protected(key));
    let all = Vec::from_iter(model.iter().filter(|(key, _)| is_visible(key)));
    let page = image.range(op).unwrap();
    assert_eq!(
        (page.count, page.more),
        (all.len(), all.len() > op.limit),
        "{op:?}"
    );
    let found = page.kvs.iter().map(|kv| (kv.key(), &kv.mod_revision));
    assert!(
        found.eq(all
            .into_iter()
            .take(op.limit)
            .map(|(key, at)| (&key[..], at))),
        "{op:?}"
    );
}

proptest! {
    #![proptest_config(ProptestConfig {
        cases: 16,
        rng_seed: RngSeed::Fixed(1),
        ..ProptestConfig::default()
    })]

    #[test]
    fn pages_and_counts_match_a_map(
        // The second is too large for the cache.
        first_revision in prop_oneof![3 => Just(2), 1 => Just(1_i64 << 50)],
        rounds in vec((0..KEYS, 1..50_usize, 0..600_usize, range()), 8),
        pages in vec((range(), 1..60_usize), 6),
    ) {
        let mut machine = Machine::from_image(Image::default().skipped_to(first_revision));
        delete(&mut machine, KeyRange::all());
        let (mut model, mut past) = (BTreeMap::new(), Vec::new());
        for (first, step, puts, deleted) in rounds {
            for key in (0..puts).map(|n| key(first + n * step)) {
                model.insert(key.clone(), put(&mut machine, key));
            }
            past.push((machine.image(), model.clone()));
            model.retain(|key, _| !deleted.contains(key));
            delete(&mut machine, deleted);
            if past.len() > 4 {
                past.drain(..2);
                let revision = past[0].0.revision();
                machine.apply(&Proposal::new(Command::Compact { revision }));
            }
            let image = machine.image();
            prop_assert_eq!(image.len(), model.len());
            prop_assert!(image.live.values().map(|kv| kv.key()).eq(model.keys()));
            prop_assert_eq!(image.live.last().map(|kv| kv.key()), model.keys().next_back().map(|key| &key[..]));
            prop_assert!(model.keys().all(|key| image.get(key).is_some_and(|kv| kv.key() == key)));
            prop_assert!(height(&image.live.root).max(height(&image.tombstones.root)) <= 5);
            // The oldest revision is read last too, so that its counts are cached during writes.
            for (old, model) in past.iter().chain(&past[..1]) {
                for (range, limit) in pages.iter().cloned() {
                    let op = RangeOp { revision: old.revision(), limit, ..RangeOp::new(range) };
                    assert_matches(&image, &op, model);
                    assert_matches(old, &op, model);
                }
            }
        }
    }
}

/// The nodes visited by a paged list of `keys` keys. Other keys are created and deleted among them,
/// before the list and between its pages.
fn visits_of_list(keys: u32) -> usize {
    let key = |number: u32| format!("/app/{:08x}", number.wrapping_mul(2_654_435_761));
    let mut machine = Machine::new();
    let revision = (0..keys).fold(0, |_, number| put(&mut machine, key(number)));
    let mut later = keys..;
    let mut write = |machine: &mut Machine, writes| {
        for number in later.by_ref().take(writes) {
            put(machine, key(number));
            if number.is_multiple_of(2) {
                delete(machine, KeyRange::key(key(number)));
            }
        }
    };
    write(&mut machine, keys as usize);
    let mut op = RangeOp {
        revision,
        limit: 50,
        ..RangeOp::new(KeyRange::all())
    };
    let mut total = 0;
    for remaining in (1..=keys as usize).rev().step_by(op.limit) {
        let (page, visits) = read(&machine, &op);
        assert_eq!(page.count, remaining);
        total += visits;
        let next = [page.kvs.last().unwrap().key(), b"\0"].concat();
        op.range = KeyRange::from_etcd(next.into(), "\0".into());
        write(&mut machine, 5);
    }
    total
}

#[test]
fn a_paged_list_at_a_past_revision_is_linear_during_writes() {
    let (small, large) = (visits_of_list(1_000), visits_of_list(10_000));
    assert!(large < 15 * small, "{small} and {large} nodes");
}

#[test]
fn a_page_or_count_visits_only_the_ends_of_its_range() {
    let mut machine = Machine::new();
    for number in 0..3_000 {
        put(&mut machine, format!("k{number}"));
    }
    let image = machine.image();
    for (limit, count_only, min_mod_revision) in [(1, false, 0), (0, true, 0), (1, false, 2)] {
        let op = RangeOp {
            limit,
            count_only,
            min_mod_revision,
            ..RangeOp::new(KeyRange::prefix("k"))
        };
        let (page, visits) = read(&machine, &op);
        assert_eq!(page.count, 3_000);
        assert!(visits <= 3 * height(&image.live.root), "{visits} nodes");
        // A filter may reject any number of keys.
        assert_eq!(image.is_expensive(&op), min_mod_revision > 0);
    }
}

#[test]
fn a_read_skips_the_other_generations_of_a_key() {
    let mut machine = Machine::new();
    let lock = || KeyRange::key("lock");
    for _ in 0..1_000 {
        put(&mut machine, "lock");
        delete(&mut machine, lock());
    }
    let height = height(&machine.image().tombstones.root);
    for revision in 1..=2_000 {
        let (page, visits) = read(
            &machine,
            &RangeOp {
                revision,
                ..RangeOp::new(lock())
            },
        );
        assert_eq!(page.count, usize::from(revision % 2 == 0));
        assert!(visits <= height + 1, "{visits} nodes at {revision}");
    }
}
