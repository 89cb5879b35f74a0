//! The state that the instances of a plugin share across the workers of a node.

pub(crate) mod data;
pub(crate) mod metrics;
pub(crate) mod queues;

use parking_lot::{Mutex, MutexGuard};

use self::data::SharedData;
use self::queues::Queues;

/// The shared data and queues of all filters that run one plugin.
#[derive(Default)]
pub(crate) struct Shared {
    data: Mutex<SharedData>,
    queues: Mutex<Queues>,
}

impl Shared {
    pub(crate) fn data(&self) -> MutexGuard<'_, SharedData> {
        self.data.lock()
    }

    pub(crate) fn queues(&self) -> MutexGuard<'_, Queues> {
        self.queues.lock()
    }
}
