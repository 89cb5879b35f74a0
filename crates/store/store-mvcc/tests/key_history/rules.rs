//! Examples of what is recorded and dropped, at each cluster version.

use store_mvcc::Moment;

use super::*;

#[test]
fn a_repeated_put_is_a_revision_but_no_change() {
    let mut run = Run::new(&[Step::Put("a/1"), Step::Compact(0)]);
    let (before, changes) = (run.machine.image(), run.changes("a/1"));
    run.step(&Step::Repeat("a/1", 2));
    let image = run.machine.image();
    let kv = image.get(b"a/1").unwrap();
    assert_eq!((kv.version, kv.mod_revision), (4, before.revision() + 2));
    assert_eq!(image.changes(kv.mod_revision).unwrap().events.len(), 1);
    assert_eq!(image.key_history(), before.key_history());
    assert_eq!(run.changes("a/1"), changes);
    run.step(&Step::Compact(0));
    assert_eq!(run.changes("a/1"), changes);
}

#[test]
fn a_repeated_put_is_a_version_while_0_5_may_apply_it() {
    let mut run = Run::new(&[Step::Put("a/1")]);
    for (step, added) in [
        (Step::Downgrade, 1),
        (Step::Upgrade, 0),
        (Step::Downgrade, 1),
    ] {
        let last = run.machine.image().key_history().last_number();
        run.step(&step);
        run.step(&Step::Repeat("a/1", 1));
        assert_eq!(
            run.machine.image().key_history().last_number(),
            last + added
        );
    }
}

#[test]
fn a_value_from_before_the_policy_survives_its_repeats() {
    let run = Run::new(&[Step::Repeat("a/1", 9), Step::Put("a/1"), Step::Compact(0)]);
    let (image, range) = (run.machine.image(), KeyRange::prefix("a/"));
    for target in [RestoreTarget::Revision(3), RestoreTarget::Time(50)] {
        let restored = image.plan_restore(&range, target).unwrap();
        assert_eq!(restored.values, run.difference(&range, 3));
    }
}

#[test]
fn the_current_value_keeps_its_author_and_time_when_the_others_expire() {
    let mut run = Run::new(&[Step::Put("a/1"), Step::Put("a/2"), Step::Delete("a/2")]);
    let change = run.changes("a/1").remove(0);
    for step in [Step::Repeat("a/1", 1), Step::Expire(0), Step::Compact(0)] {
        run.step(&step);
    }
    let before = Content::Unknown;
    assert_eq!(run.changes("a/1"), [KeyChange { before, ..change }]);
    assert_eq!(run.machine.image().key_history().versions().count(), 1);
}

#[test]
fn the_current_values_keep_their_authors_and_times_when_the_others_are_dropped_for_space() {
    let mut run = Run::new(&[]);
    let keys = Vec::from_iter((10..50).map(|number| format!("a/k{number}")));
    for key in &keys {
        for value in ["1", "2", "3", "4"] {
            run.apply(Command::Put(PutOp::new(key.clone(), value)), None);
        }
    }
    run.step(&Step::Compact(0));
    let current = |image: &Image| {
        Vec::from_iter(keys.iter().map(|key| {
            let changes = image.key_changes(&KeyRange::key(key.clone()), i64::MAX, b"", 1);
            changes.first().map(|it| (it.at, it.author.clone()))
        }))
    };
    let before = run.machine.image();
    while run.shrink(before.key_history_bytes() * 2 / 3) {}
    assert_eq!(current(&run.machine.image()), current(&before));
    run.assert_truthful(&KeyRange::prefix("a/"));

    // They must not keep the history from fitting its space.
    while run.shrink(1_000) {}
    assert!(run.machine.image().key_history_bytes() <= 1_000);
}

#[test]
fn an_eviction_that_follows_a_downgrade_acts_as_the_trim_that_0_5_reads() {
    let through = Moment {
        revision: 9,
        time_ms: 0,
    };
    let after = |op| {
        let mut run = Run::new(&[Step::Churn("a/1", 3), Step::Put("a/b/1"), Step::Downgrade]);
        run.change_history(Some(op));
        run.machine.image()
    };
    for prefix in ["a/", "a/b/"].map(Bytes::from) {
        let evict = KeysOp::Evict {
            prefix: prefix.clone(),
            through,
            spared: ["a/1".into()].into(),
            keeps_current: true,
        };
        let trimmed = after(KeysOp::Trim { prefix, through });
        assert_eq!(after(evict), trimmed);
        assert_ne!(trimmed.key_history().versions().count(), 1);
    }
}

#[test]
fn floods_in_ever_new_places_make_a_limited_number_of_scopes() {
    let mut run = Run::new(&[Step::Put("a/1")]);
    for number in 0..50 {
        let put = PutOp::new(format!("a/{number}/big"), vec![0; 50_000]);
        run.apply(Command::Put(put), None);
        while run.shrink(FLOOR) {}
    }
    run.step(&Step::Compact(0));
    let image = run.machine.image();
    assert_eq!(image.key_history().scopes().len(), 1 + 32);
    let restored = image.plan_restore(&KeyRange::key("a/1"), RestoreTarget::Revision(3));
    assert_eq!(restored.unwrap().values["a/1".as_bytes()], Some("2".into()));
    run.assert_truthful(&KeyRange::prefix("a/"));
}

#[test]
fn a_flooded_prefix_follows_its_policy_to_fewer_versions() {
    let flood = Flood {
        prefix: "a/b/",
        keys: 20,
        value_bytes: 4_000,
        is_deleted: true,
    };
    let mut run = Run::new(&[Step::Flood(flood), Step::SetPolicy("a/", 1)]);
    run.step(&Step::Churn("a/b/1", 5));
    run.step(&Step::Compact(0));
    assert_eq!(run.machine.image().key_history().scopes().len(), 2);
    assert_eq!(run.changes("a/b/1").len(), 2);
}

#[test]
fn a_key_without_a_policy_does_not_copy_the_policies() {
    let mut run = Run::new(&[]);
    let before = run.machine.image();
    run.step(&Step::Put("c"));
    let after = run.machine.image();
    assert!(std::ptr::eq(before.key_policies(), after.key_policies()));
}
