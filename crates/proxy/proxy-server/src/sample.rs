//! A worker's sample of recent traffic, which `replay` runs through a proposed config.

pub(crate) mod key;
pub(crate) mod redacted;
pub(crate) mod shape;
mod stratum;
mod table;

use std::cell::RefCell;
use std::collections::HashMap;
use std::sync::LazyLock;
use std::time::Instant;

use key::Key;
use shape::Shape;
pub(crate) use stratum::{Group, Hold};
pub(crate) use table::Sample;
use table::Table;

/// The workers share their clock and their hash seed, so that their samples can be merged.
static EPOCH: LazyLock<Instant> = LazyLock::new(Instant::now);
static SEED: LazyLock<u64> = LazyLock::new(rand::random);

/// How a request or connection was answered.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Observed {
    Success,
    /// The client was refused, which does not show that others of its kind would be.
    ClientError,
    Error,
}

/// One worker's sample. It holds nothing while sampling is disabled.
#[derive(Debug)]
pub(crate) struct Sampler {
    table: RefCell<Option<Table>>,
    seed: u64,
}

impl Sampler {
    pub(crate) fn new() -> Self {
        Self {
            table: RefCell::default(),
            seed: *SEED,
        }
    }

    /// Follows a new config.
    pub(crate) fn apply(&self, is_enabled: bool) {
        match &mut *self.table.borrow_mut() {
            table if !is_enabled => *table = None,
            Some(table) => table.forget_errors(),
            table => *table = Some(Table::new(now(), rand::random())),
        }
    }

    #[inline]
    pub(crate) fn is_enabled(&self) -> bool {
        self.table.borrow().is_some()
    }

    /// Counts a request or connection. `capture` is called only for the few that are kept.
    #[inline]
    pub(crate) fn record(
        &self,
        observed: Observed,
        classify: impl FnOnce(&mut Key),
        capture: impl FnOnce() -> Shape,
    ) -> Option<Hold> {
        let mut table = self.table.borrow_mut();
        let table = table.as_mut()?;
        if observed == Observed::ClientError {
            table.count_failure();
            return None;
        }
        let mut key = Key::new(self.seed);
        classify(&mut key);
        if observed == Observed::Error {
            table.record_error(&key);
            return None;
        }
        table.record_success(&key, capture)
    }

    /// Counts a request that has no route.
    pub(crate) fn count_unrouted(&self) {
        if let Some(table) = &mut *self.table.borrow_mut() {
            table.count_failure();
        }
    }

    /// Advances the sample's clock, which requests do not read.
    pub(crate) fn tick(&self) {
        if let Some(table) = &mut *self.table.borrow_mut() {
            table.advance(now());
        }
    }

    pub(crate) fn read(&self) -> Option<Sample> {
        self.table.borrow().as_ref().map(Table::read)
    }
}

/// Joins the samples of all workers. Traffic that has kept failing since its last success on any
/// worker counts as failed.
pub(crate) fn merge(workers: Vec<Sample>) -> Option<Sample> {
    let mut all = workers.into_iter().reduce(|mut all, next| {
        all.span_secs = all.span_secs.max(next.span_secs);
        all.failed += next.failed;
        all.overflowed += next.overflowed;
        all.groups.extend(next.groups);
        all
    })?;
    let mut latest = HashMap::<u64, (u32, Option<u32>)>::new();
    for group in &all.groups {
        let (success, failing) = latest.entry(group.key).or_default();
        *success = group.last_success.max(*success);
        *failing = group.failing_since.max(*failing);
    }
    all.groups.retain(|group| {
        let (success, failing) = latest[&group.key];
        let is_failing = failing.is_some_and(|since| since >= success);
        all.failed += if is_failing { group.count } else { 0 };
        !is_failing
    });
    Some(all)
}

fn now() -> u32 {
    EPOCH.elapsed().as_secs() as u32
}
