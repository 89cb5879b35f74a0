//! A node-wide limit on concurrent work, for filters that skip the work rather than wait.

use std::sync::Arc;
use std::sync::atomic::{AtomicU32, Ordering};

/// A fixed number of permits.
#[derive(Debug)]
pub(crate) struct Permits {
    max: u32,
    in_use: Arc<AtomicU32>,
}

/// One permit, which is returned when it is dropped.
#[derive(Debug)]
pub(crate) struct Permit(Arc<AtomicU32>);

impl Permits {
    pub(crate) fn new(max: u32) -> Self {
        let in_use = Arc::default();
        Self { max, in_use }
    }

    /// `None` if all permits are in use.
    pub(crate) fn try_acquire(&self) -> Option<Permit> {
        let increment = |count| (count < self.max).then(|| count + 1);
        let acquired = (self.in_use).try_update(Ordering::Relaxed, Ordering::Relaxed, increment);
        acquired.is_ok().then(|| Permit(self.in_use.clone()))
    }

    pub(crate) fn in_use(&self) -> u32 {
        self.in_use.load(Ordering::Relaxed)
    }
}

impl Drop for Permit {
    fn drop(&mut self) {
        self.0.fetch_sub(1, Ordering::Relaxed);
    }
}
