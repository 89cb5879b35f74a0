//! A copy of an instance between two callbacks, which is saved and restored in time slices.

use std::task::Poll;
use std::time::Duration;

use wasmi::{Store, Val};

use super::exports::Exports;
use super::time_slice::TimeSlice;
use crate::state::State;

const PAGE_BYTES: usize = 64 << 10;
/// A checkpoint is due when callbacks have run for this long, which bounds the time of a replay.
const INTERVAL_MIN: Duration = Duration::from_millis(10);
/// A large memory has a longer interval, so that copying stays a small share of the work.
const INTERVAL_PER_PAGE: Duration = Duration::from_micros(250);
/// It is also due when the journal has this size, or an eighth of the memory if that is more.
const INTERVAL_JOURNAL_BYTES: usize = 512 << 10;
static ZEROS: [u8; PAGE_BYTES] = [0; PAGE_BYTES];

#[derive(Default)]
pub(super) struct Checkpoint {
    /// `None` for a page of zeros. Some modules reserve far more memory than they use.
    pages: Vec<Option<Box<[u8]>>>,
    globals: Vec<Val>,
    /// The page at which an unfinished save or restore continues.
    next_page: usize,
    /// How long callbacks have run since.
    pub(super) time_since: Duration,
}

impl Checkpoint {
    pub(super) fn is_due(&self, state: &State) -> bool {
        let pages = self.pages.len();
        !state.journal.is_complete()
            || self.time_since > INTERVAL_MIN.max(INTERVAL_PER_PAGE * pages as u32)
            || state.journal.bytes() > INTERVAL_JOURNAL_BYTES.max(pages * PAGE_BYTES / 8)
    }

    /// Copies the instance, and restarts its journal.
    pub(super) fn save(
        &mut self,
        store: &mut Store<State>,
        exports: &Exports,
        slice: &mut TimeSlice,
    ) -> Poll<()> {
        let (pages, _) = exports.memory.data(&*store).as_chunks::<PAGE_BYTES>();
        self.pages.resize(pages.len(), None);
        while let Some(page) = pages.get(self.next_page) {
            if !slice.admits_step() {
                return Poll::Pending;
            }
            match &mut self.pages[self.next_page] {
                Some(copy) => copy.copy_from_slice(page),
                None if *page == ZEROS => {}
                copy => *copy = Some(page.as_slice().into()),
            }
            self.next_page += 1;
        }
        self.globals = exports.globals.iter().map(|it| it.get(&*store)).collect();
        (self.next_page, self.time_since) = (0, Duration::ZERO);
        store.data_mut().journal.restart();
        Poll::Ready(())
    }

    /// Writes the copy into a new instance of the same module.
    pub(super) fn restore(
        &mut self,
        store: &mut Store<State>,
        exports: &Exports,
        slice: &mut TimeSlice,
    ) -> Poll<Result<(), wasmi::Error>> {
        while let Some(copy) = self.pages.get(self.next_page) {
            if !slice.admits_step() {
                return Poll::Pending;
            }
            let start = self.next_page * PAGE_BYTES;
            if exports.memory.data_size(&*store) == start {
                exports.memory.grow(&mut *store, 1)?;
            }
            let page = &mut exports.memory.data_mut(&mut *store)[start..][..PAGE_BYTES];
            match copy {
                Some(copy) => page.copy_from_slice(copy),
                None if *page == ZEROS => {}
                None => page.fill(0),
            }
            self.next_page += 1;
        }
        self.next_page = 0;
        for (global, value) in exports.globals.iter().zip(&self.globals) {
            global.set(&mut *store, value.clone())?;
        }
        Poll::Ready(Ok(()))
    }
}
