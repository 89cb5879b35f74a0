//! The user's question: "can I get back what I had before this one mistake?"

use super::*;

/// What a mistake overwrites or deletes: a key, or a prefix with or without its slash.
const MISTAKES: [Step; 5] = [
    Step::Put("a/2"),
    Step::Delete("a/2"),
    Step::Put("a/b/1"),
    Step::Delete("a/b/"),
    Step::Delete("a/b"),
];
/// The keys that the user cares about.
const OWN_KEYS: [&str; 4] = ["a/2", "a/b", "a/b/1", "a/b/2"];
const HOT_KEY: &str = "a/1";

/// What other programs do meanwhile. None of them changes a value of the user's.
fn disturbance() -> impl Strategy<Value = Step> {
    prop_oneof![
        3 => (prop::sample::select(&KEYS[..]), 1..6_usize).prop_map(|(key, times)| Step::Repeat(key, times)),
        2 => (1..6_usize).prop_map(|times| Step::Churn(HOT_KEY, times)),
        1 => Just(Step::Erase(HOT_KEY)),
        2 => flood(),
        3 => (0..3_usize).prop_map(Step::Compact),
        1 => Just(Step::Rebuild),
    ]
}

fn earlier_steps() -> impl Strategy<Value = Vec<Step>> {
    let put = prop::sample::select(&OWN_KEYS[..]).prop_map(Step::Put);
    prop::collection::vec(prop_oneof![put, disturbance()], 0..8)
}

fn ask(earlier: &[Step], mistake: &Step, later: &[Step]) {
    let mut run = Run::new(&[Step::SetPolicy("other/", VERSIONS)]);
    let first_values = OWN_KEYS.map(Step::Put);
    (first_values.iter().chain(earlier)).for_each(|step| run.step(step));
    let good = run.states.len() - 1;
    run.step(mistake);
    later.iter().for_each(|step| run.step(step));

    let image = run.machine.image();
    let floods = || {
        let steps = earlier.iter().chain(later);
        steps.filter_map(|step| match step {
            Step::Flood(flood) => Some(flood.prefix),
            _ => None,
        })
    };
    let get_back = |range: KeyRange, target| {
        let planned = image.plan_restore(&range, target).map(|it| it.values);
        assert_eq!(
            planned,
            Ok(run.difference(&range, good)),
            "{range:?} {target:?}"
        );
    };
    let revision = RestoreTarget::Revision(good as i64);
    for key in OWN_KEYS {
        get_back(KeyRange::key(key), revision);
    }
    // A flood that shares no prefix of its own leaves only single keys.
    if floods().all(|prefix| prefix != "a/") {
        for range in ["a/b/", "a/b"].map(KeyRange::prefix) {
            get_back(range.clone(), revision);
            get_back(range, RestoreTarget::Time(10 * good as u64));
        }
    }

    let all = KeyRange::prefix("a/");
    let restored = image.plan_partial_restore(&all, revision).unwrap();
    for (key, value) in run.difference(&all, good) {
        let is_own = OWN_KEYS.iter().any(|own| key == own);
        let is_skipped = restored.lacking.contains(&key) || restored.forgotten_revision.is_some();
        match restored.values.get(&key) {
            Some(planned) => assert_eq!(*planned, value, "{key:?}"),
            None => assert!(!is_own && is_skipped, "{key:?}"),
        }
    }
    assert!(restored.forgotten_revision.is_none() || floods().any(|it| it.starts_with("a/")));
    let oldest = RestoreTarget::Revision(image.oldest_restorable(&all));
    assert_eq!(
        image.plan_restore(&all, oldest).err(),
        None,
        "the oldest revision"
    );
}

proptest! {
    #![proptest_config(ProptestConfig { cases: 200, rng_seed: RngSeed::Fixed(99), ..ProptestConfig::default() })]

    #[test]
    fn one_mistake_can_be_undone_whatever_other_programs_do(
        earlier in earlier_steps(),
        mistake in prop::sample::select(&MISTAKES[..]),
        later in prop::collection::vec(disturbance(), 0..8),
    ) {
        ask(&earlier, &mistake, &later);
    }
}
