//! Repeated power failures at arbitrary syncs never lose an acknowledged operation.

use std::sync::atomic::{AtomicUsize, Ordering};

use proptest::prelude::*;

use super::disks::PowerLossDisk;
use super::model::{Model, Step, step};
use super::*;

#[derive(Debug, Clone)]
struct Run {
    steps: Vec<Step>,
    /// The power fails at the sync after this many.
    syncs: u64,
    seed: u64,
}

fn run() -> impl Strategy<Value = Run> {
    (
        proptest::collection::vec(step(), 1..40),
        0..25_u64,
        any::<u64>(),
    )
        .prop_map(|(steps, syncs, seed)| Run { steps, syncs, seed })
}

proptest! {
    #![proptest_config(ProptestConfig { cases: 48, ..ProptestConfig::default() })]

    #[test]
    fn acknowledged_operations_survive_power_cuts(runs in proptest::collection::vec(run(), 1..5)) {
        let mut temp = tempfile::tempdir().unwrap();
        let mut model = Model::default();
        for run in runs {
            let disk = Arc::new(PowerLossDisk::new(run.syncs, run.seed));
            let data_dir = DataDir::open(temp.path()).unwrap();
            let Ok((wal, _)) = Wal::open(&data_dir, on(&disk)) else {
                // The power failed while the first segment was being created.
                continue;
            };
            prop_assert!(model.matches(&wal), "{wal:?} is not {model:?}");
            // Every state that the log passed through, in order, and the last acknowledged one.
            let mut states = vec![model.clone()];
            let acknowledged = Arc::new(AtomicUsize::new(0));
            for step in &run.steps {
                let acknowledged = Arc::clone(&acknowledged);
                let last = states.len() - 1 + step.states();
                states.extend(model.run(step, &wal, Box::new(move |outcome| {
                    if outcome.is_ok() {
                        acknowledged.store(last, Ordering::SeqCst);
                    }
                })));
            }
            drop((wal, data_dir));
            let log = Log::open(temp, small()).unwrap();
            let durable = acknowledged.load(Ordering::SeqCst);
            let found = states[durable..].iter().find(|state| state.matches(&log.wal));
            prop_assert!(found.is_some(), "{:?} lost some of {:?}", log.wal, states[durable]);
            model = found.unwrap().clone();
            temp = log.close();
        }
    }
}
