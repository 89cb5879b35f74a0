//! The state that the instances of a plugin share across the workers of a node.

pub(crate) mod data;
pub(crate) mod metrics;
pub(crate) mod queues;

use std::sync::{Mutex, MutexGuard, PoisonError};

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
        self.data.lock().unwrap_or_else(PoisonError::into_inner)
    }

    pub(crate) fn queues(&self) -> MutexGuard<'_, Queues> {
        self.queues.lock().unwrap_or_else(PoisonError::into_inner)
    }
}
