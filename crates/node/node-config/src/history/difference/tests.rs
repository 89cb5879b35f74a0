//! Compares the rebuilt configs with copies that were taken at the time.

use proptest::collection::{btree_map, vec};
use proptest::prelude::*;
use store_mvcc::{Command, Proposal, PutOp};

use super::*;
use crate::history::testing::{Recorder, key};

proptest! {
    #![proptest_config(ProptestConfig::with_cases(32))]

    #[test]
    fn every_config_and_difference_is_rebuilt_after_a_compaction(
        steps in vec(btree_map(0..4_u8, proptest::option::of(1..4_usize), 1..4), 1..8),
    ) {
        let mut store = Recorder::default();
        let mut configs = vec![BTreeMap::new()];
        for step in steps {
            let mut config = configs.last().unwrap().clone();
            for (name, size) in step {
                match size {
                    Some(size) => config.insert(key(name), Bytes::from(vec![b'x'; size])),
                    None => config.remove(&key(name)),
                };
            }
            store.set(&config);
            configs.push(config);
        }
        let revision = store.machine.image().revision();
        store.machine.apply(&Proposal::new(Command::Compact { revision }));
        let image = store.machine.image();
        for (from, expected) in (0..).map(ConfigRevision).zip(&configs) {
            prop_assert_eq!(&config_at(&image, from).unwrap(), expected);
            for (to, target) in (0..).map(ConfigRevision).zip(&configs) {
                let mut config = expected.clone();
                for difference in diff(&image, from, to).unwrap() {
                    prop_assert_ne!(&difference.before, &difference.after);
                    prop_assert_eq!(config.remove(&difference.key), difference.before);
                    config.extend(difference.after.map(|after| (difference.key, after)));
                }
                prop_assert_eq!(&config, target);
            }
        }
    }
}

#[test]
fn a_change_that_was_not_recorded_cuts_the_history() {
    let mut store = Recorder::default();
    store.set(&[(key(1), "one".into())].into());
    let unrecorded = Proposal {
        config_guard: Some(ConfigRevision(1)),
        ..Proposal::new(Command::Put(PutOp::new(key(1), "two")))
    };
    store.machine.apply(&unrecorded).result.unwrap();
    store.set(&[(key(1), "three".into())].into());
    let image = store.machine.image();
    assert_eq!(
        config_at(&image, ConfigRevision(2)).unwrap()[&key(1)],
        "two"
    );
    let too_old = config_at(&image, ConfigRevision(1));
    assert!(matches!(too_old, Err(NotKept::Past { .. })));
    assert_eq!(previous_values(&image, ConfigRevision(1)), None);
    let too_new = config_at(&image, ConfigRevision(u64::MAX));
    assert!(matches!(too_new, Err(NotKept::Future { .. })));
}

#[test]
fn a_sealed_key_is_hidden_and_resealing_has_no_effect() {
    let secret = |sealed: &str| Bytes::from(format!(r#"{{"name":"a","private_key":"{sealed}"}}"#));
    let resealed = Difference {
        key: "/skein/config/default/Secret/a".into(),
        before: Some(secret("sealed:1:a/b+")),
        after: Some(secret("sealed:2:c/d=")),
    };
    assert!(!resealed.has_effect());
    let shown = redacted(&resealed.key, &secret("sealed:1:a/b+"));
    assert_eq!(shown, secret("(not shown)"));
}
