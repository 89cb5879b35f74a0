//! Checks the state machine against a naive reference model, over random histories.
//!
//! The model keeps a full copy of every state, so it shares no data structures, and no bugs in
//! them, with the machine.

mod reference {
    pub(crate) mod commands;
    pub(crate) mod model;
}

use std::collections::BTreeMap;

use bytes::Bytes;
use proptest::prelude::*;
use reference::commands;
use reference::model::Model;
use store_mvcc::{
    Command, Image, ImageBuilder, KeyRange, KeyValueId, Lease, Machine, Proposal, RangeOp,
    RebuildError, SharedKeyValue,
};

/// Applies `proposals` to both, and compares every outcome and every readable state.
fn agree(proposals: &[Proposal]) -> Result<Machine, TestCaseError> {
    let mut machine = Machine::new();
    let mut model = Model::new();
    for proposal in proposals {
        let outcome = machine.apply(proposal);
        prop_assert_eq!(&outcome, &model.apply(proposal), "{:?}", proposal);
        prop_assert_eq!(outcome.revision, machine.image().revision());
    }
    let image = machine.image();
    prop_assert_eq!(image.compact_revision(), model.compact_revision());
    prop_assert_eq!(image.cluster_version().minor, model.version());
    prop_assert_eq!(leases(&image), model.leases());
    prop_assert_eq!(image.meta().lease_clock_ms, model.clock_ms());
    for revision in 1..=image.revision() + 1 {
        let op = RangeOp {
            revision,
            ..RangeOp::new(KeyRange::all())
        };
        prop_assert_eq!(
            image.range(&op),
            model.range(&op),
            "state at revision {}",
            revision
        );
    }
    for from in image.compact_revision().max(1)..=image.revision() + 1 {
        let kept: Vec<_> = image
            .changes_since(from)
            .expect("it is readable")
            .cloned()
            .collect();
        prop_assert_eq!(kept, model.changes_since(from), "changes since {}", from);
    }
    prop_assert!(image.changes_since(image.compact_revision() - 1).is_err());
    Ok(machine)
}

fn rebuilt(image: &Image) -> Result<Image, RebuildError> {
    Image::from_key_values(
        image.meta(),
        image.key_values().cloned(),
        image.leases().copied(),
    )
}

/// The leases, earliest expiry first, with their keys.
fn leases(image: &Image) -> Vec<(Lease, Vec<Bytes>)> {
    let keys = |lease: &Lease| image.lease_keys(lease.id).cloned().collect();
    image.leases().map(|lease| (*lease, keys(lease))).collect()
}

fn by_id<'a>(
    kvs: impl Iterator<Item = &'a SharedKeyValue>,
) -> BTreeMap<KeyValueId, SharedKeyValue> {
    kvs.map(|kv| (kv.id(), kv.clone())).collect()
}

proptest! {
    #[test]
    fn outcomes_and_states_match_the_model(proposals in commands::history(40)) {
        agree(&proposals)?;
    }

    #[test]
    fn historical_ranges_match_the_model(
        proposals in commands::history(30),
        ops in prop::collection::vec(commands::range(), 1..20),
    ) {
        let (mut machine, mut model) = (Machine::new(), Model::new());
        for proposal in &proposals {
            machine.apply(proposal);
            model.apply(proposal);
        }
        for op in &ops {
            prop_assert_eq!(machine.image().range(op), model.range(op), "{:?}", op);
        }
    }

    #[test]
    fn a_rebuilt_image_is_equal_and_behaves_the_same(
        before in commands::history(30),
        after in commands::history(15),
    ) {
        let mut machine = agree(&before)?;
        let image = machine.image();
        let again = rebuilt(&image).expect("an image's own key-values are valid");
        prop_assert_eq!(&again, &image);
        prop_assert!(again.key_values().eq(image.key_values()), "the order of the stream is the same");
        // The base may come in any order, for example in write order from the backend.
        let (kvs, leases) = (by_id(image.key_values()).into_values(), image.leases().copied());
        let sorted = Image::from_key_values(image.meta(), kvs, leases);
        prop_assert_eq!(sorted, Ok(image));

        let mut other = Machine::from_image(again);
        for proposal in &after {
            prop_assert_eq!(machine.apply(proposal), other.apply(proposal));
        }
        prop_assert_eq!(machine.image(), other.image());
    }

    #[test]
    fn the_same_log_gives_equal_images_and_old_images_are_immutable(proposals in commands::history(30)) {
        let (mut left, mut right) = (Machine::new(), Machine::new());
        let mut kept = Vec::new();
        for proposal in &proposals {
            let outcome = left.apply(proposal);
            // One machine publishes after each command, as with one client; the other never does.
            kept.push((left.image(), left.image().key_values().cloned().collect::<Vec<_>>()));
            prop_assert_eq!(outcome, right.apply(proposal));
        }
        prop_assert_eq!(left.image(), right.image());
        for (image, kvs) in kept {
            prop_assert!(image.key_values().eq(&kvs), "a reader's image changed");
        }
    }

    #[test]
    fn a_delta_transforms_the_older_image_into_the_later_one(
        before in commands::history(25),
        after in commands::history(25),
    ) {
        let mut machine = agree(&before)?;
        let older = machine.image();
        for proposal in &after {
            machine.apply(proposal);
        }
        let later = machine.image();
        let delta = later.delta_since(&older);
        let mut kvs = by_id(older.key_values());
        for id in &delta.removed {
            prop_assert!(kvs.remove(id).is_some(), "removes an existing key-value: {:?}", id);
        }
        for kv in &delta.added {
            prop_assert!(kvs.insert(kv.id(), kv.clone()).is_none(), "adds a new key-value");
        }
        prop_assert_eq!(kvs, by_id(later.key_values()));
        prop_assert_eq!(delta.meta, later.meta());

        let mut leases: BTreeMap<i64, Lease> = older.leases().map(|it| (it.id, *it)).collect();
        let delta = later.leases_since(&older);
        for id in delta.removed {
            prop_assert!(leases.remove(&id).is_some(), "removes an existing lease: {}", id);
        }
        for lease in delta.renewed {
            prop_assert!(leases.insert(lease.id, lease) != Some(lease), "renews only changed leases");
        }
        let mut leases: Vec<Lease> = leases.into_values().collect();
        leases.sort();
        prop_assert!(leases.iter().eq(later.leases()));
    }

    #[test]
    fn rejects_a_rebuild_with_a_missing_or_duplicate_lease(proposals in commands::history(40)) {
        let image = agree(&proposals)?.image();
        for gone in image.leases().map(|lease| lease.id) {
            let kept = image.leases().copied().filter(|lease| lease.id != gone);
            let rebuilt = Image::from_key_values(image.meta(), image.key_values().cloned(), kept);
            let needed = image.lease_keys(gone).next().is_some();
            prop_assert_eq!(rebuilt.err(), needed.then_some(RebuildError::Lease { id: gone }));
        }
        let twice = image.leases().chain(image.leases().take(1)).copied();
        let rebuilt = Image::from_key_values(image.meta(), image.key_values().cloned(), twice);
        prop_assert_eq!(rebuilt.is_err(), image.lease_count() > 0);
    }

    #[test]
    fn compacting_in_steps_equals_compacting_at_once(
        proposals in commands::history(30),
        steps in prop::collection::btree_set(commands::revisions(), 1..6),
    ) {
        let machine = agree(&proposals)?;
        let compact = |machine: &mut Machine, revision| {
            machine.apply(&Proposal::new(Command::Compact { revision })).result
        };
        let newest = machine.image().revision();
        let last = steps.iter().copied().filter(|step| *step <= newest).max();
        let (mut stepwise, mut at_once) = (machine.clone(), machine);
        for step in steps {
            // Steps that are already compacted, or in the future, are rejected and change nothing.
            let _ = compact(&mut stepwise, step);
        }
        if let Some(last) = last {
            let _ = compact(&mut at_once, last);
        }
        prop_assert_eq!(stepwise.image(), at_once.image());
    }

    #[test]
    fn rejects_a_rebuild_with_a_missing_key_value(proposals in commands::history(30), hole in any::<prop::sample::Index>()) {
        let image = agree(&proposals)?.image();
        let start = image.compact_revision().max(2);
        let mut kvs: Vec<SharedKeyValue> = image.key_values().cloned().collect();
        let history = kvs.iter().filter(|kv| kv.mod_revision >= start).count();
        prop_assume!(history > 0);
        let base = kvs.len() - history;
        let gone = kvs.remove(base + hole.index(history));
        let alone = image.changes(gone.mod_revision).is_some_and(|it| it.events.len() == 1);
        let last_of_several = image
            .changes(gone.mod_revision)
            .is_some_and(|it| it.events.len() > 1 && gone.sub as usize == it.events.len() - 1);
        let mut builder = ImageBuilder::new(image.meta());
        for lease in image.leases() {
            builder.push_lease(*lease).expect("the leases are the image's own");
        }
        let refused = kvs.into_iter().try_for_each(|kv| builder.push(kv)).is_err()
            || builder.finish().is_err();
        // Only a checksum can detect that the last of a revision's several key-values is missing.
        prop_assert!(refused || last_of_several, "alone: {}", alone);
    }
}
