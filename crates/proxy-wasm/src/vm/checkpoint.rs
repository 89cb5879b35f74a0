//! A copy of an instance between two callbacks.

use wasmi::{Store, Val};

use super::exports::Exports;
use crate::state::State;

const PAGE_BYTES: usize = 64 << 10;
/// A checkpoint is due after this much fuel, or one unit per byte of memory if that is more. The
/// first bounds the time of a replay, and the second keeps copying a small share of the work.
const INTERVAL_FUEL: u64 = 10_000_000;
/// It is also due when the journal has this size, or an eighth of the memory if that is more.
const INTERVAL_JOURNAL_BYTES: usize = 512 << 10;

#[derive(Default)]
pub(super) struct Checkpoint {
    memory: Vec<u8>,
    globals: Vec<Val>,
    /// The fuel that callbacks have consumed since.
    pub(super) fuel_since: u64,
}

impl Checkpoint {
    pub(super) fn is_due(&self, state: &State) -> bool {
        !state.journal.is_complete()
            || self.fuel_since > INTERVAL_FUEL.max(self.memory.len() as u64)
            || state.journal.bytes() > INTERVAL_JOURNAL_BYTES.max(self.memory.len() / 8)
    }

    /// Copies the instance, and restarts its journal.
    pub(super) fn save(&mut self, store: &mut Store<State>, exports: &Exports) {
        let memory = exports.memory.data(&*store);
        self.memory.clear();
        self.memory.reserve_exact(memory.len());
        self.memory.extend_from_slice(memory);
        self.globals = exports.globals.iter().map(|it| it.get(&*store)).collect();
        self.fuel_since = 0;
        store.data_mut().journal.restart();
    }

    /// Writes the copy into a new instance of the same module.
    pub(super) fn restore(
        &self,
        store: &mut Store<State>,
        exports: &Exports,
    ) -> Result<(), wasmi::Error> {
        let missing = self.memory.len() - exports.memory.data_size(&*store);
        exports
            .memory
            .grow(&mut *store, (missing / PAGE_BYTES) as u64)?;
        exports.memory.write(&mut *store, 0, &self.memory)?;
        for (global, value) in exports.globals.iter().zip(&self.globals) {
            global.set(&mut *store, value.clone())?;
        }
        Ok(())
    }
}
