//! A host function's access to the instance that called it.
//!
//! Every access is bounds-checked and consumes fuel, so that the clock is read often enough. Every
//! change to the instance is recorded in its journal.

use std::cell::Cell;
use std::ops::Range;

use wasmi::{Caller, Memory, TrapCode};

use crate::abi::{Errno, Status};
use crate::journal::{Event, OutputTarget, diverged};
use crate::state::State;

/// The fuel for any host function. It stands for the time that a typical one takes.
const CALL_COST: usize = 250;
/// How many bytes a host function reads or writes for one unit of fuel.
const BYTES_PER_FUEL: usize = 2;

/// The result of a host function.
pub(crate) type HostResult<T = ()> = Result<T, HostError>;

pub(crate) enum HostError {
    /// Returned to the plugin.
    Code(u32),
    /// An address is out of bounds. The code for that differs between proxy-wasm and WASI.
    Fault,
}

impl From<Status> for HostError {
    fn from(status: Status) -> Self {
        Self::Code(status as u32)
    }
}

impl From<Errno> for HostError {
    fn from(errno: Errno) -> Self {
        Self::Code(errno as u32)
    }
}

/// Suspends a callback when a host function returns, because it has used up the fuel or has output.
///
/// Output needs the plugin's allocator, which may collect garbage for a long time. A call to it from
/// within the host function could not be suspended.
#[derive(Debug, Clone, Copy, thiserror::Error)]
#[error("a host function cannot be a callback or the target of its tail call")]
pub(crate) struct Suspension {
    /// What the host function returns.
    pub(crate) code: u32,
    /// Set if [`State::output`] is to be copied into the instance.
    pub(crate) output: Option<OutputTarget>,
}

impl wasmi::errors::HostError for Suspension {}

/// The instance that called a host function.
pub(crate) struct Guest<'a> {
    caller: Caller<'a, State>,
    memory: Memory,
    cost: Cell<usize>,
    output: Option<OutputTarget>,
}

/// Reads an instance's memory.
#[derive(Clone, Copy)]
pub(crate) struct Reader<'a> {
    memory: &'a [u8],
    cost: &'a Cell<usize>,
}

impl<'a> Reader<'a> {
    pub(crate) fn read(self, address: u32, length: u32) -> HostResult<&'a [u8]> {
        // Some SDKs pass any address with an empty string.
        if length == 0 {
            return Ok(&[]);
        }
        let bytes = self.memory.get(range(address, length as usize));
        let bytes = bytes.ok_or(HostError::Fault)?;
        self.charge(bytes.len() / BYTES_PER_FUEL);
        Ok(bytes)
    }

    /// Adds to the fuel that the host function consumes.
    pub(crate) fn charge(self, fuel: usize) {
        self.cost.set(self.cost.get().saturating_add(fuel));
    }
}

impl<'a> Guest<'a> {
    /// Runs a host function, or repeats its effect in a replay. `fault` is the code for an address
    /// that is out of bounds.
    #[inline]
    pub(crate) fn run(
        caller: Caller<'a, State>,
        fault: u32,
        function: impl FnOnce(&mut Self) -> HostResult,
    ) -> Result<u32, wasmi::Error> {
        let mut guest = Self {
            memory: caller.data().memory.ok_or(TrapCode::MemoryOutOfBounds)?,
            caller,
            cost: Cell::new(CALL_COST),
            output: None,
        };
        let code = match guest.state().journal.is_replaying() {
            true => guest.replay().ok_or_else(diverged)?,
            false => match function(&mut guest) {
                Ok(()) => 0,
                Err(HostError::Code(code)) => code,
                Err(HostError::Fault) => fault,
            },
        };
        guest.state().journal.record(Event::Return(code));
        let fuel = (guest.caller.get_fuel()?).saturating_sub(guest.cost.get() as u64);
        guest.caller.set_fuel(fuel)?;
        match guest.output {
            None if fuel > 0 => Ok(code),
            output => Err(wasmi::Error::host(Suspension { code, output })),
        }
    }

    pub(crate) fn state(&mut self) -> &mut State {
        self.caller.data_mut()
    }

    pub(crate) fn split(&mut self) -> (Reader<'_>, &mut State) {
        let (memory, state) = self.memory.data_and_store_mut(&mut self.caller);
        let cost = &self.cost;
        (Reader { memory, cost }, state)
    }

    pub(crate) fn write(&mut self, address: u32, bytes: &[u8]) -> HostResult {
        let (memory, state) = self.memory.data_and_store_mut(&mut self.caller);
        copy_to(memory, address, bytes).ok_or(HostError::Fault)?;
        let length = bytes.len() as u32;
        (state.journal).record_with_data(Event::Write { address, length }, bytes);
        self.cost
            .update(|cost| cost.saturating_add(bytes.len() / BYTES_PER_FUEL));
        Ok(())
    }

    pub(crate) fn write_u32(&mut self, address: u32, value: u32) -> HostResult {
        self.write(address, &value.to_le_bytes())
    }

    pub(crate) fn write_u64(&mut self, address: u32, value: u64) -> HostResult {
        self.write(address, &value.to_le_bytes())
    }

    /// Copies what `produce` writes into memory that the plugin allocates, and stores its address
    /// at `data_out` and its length at `size_out`. That happens once the host function has returned.
    pub(crate) fn return_bytes<T>(
        &mut self,
        data_out: u32,
        size_out: u32,
        produce: impl FnOnce(Reader<'_>, &mut State, &mut Vec<u8>) -> HostResult<T>,
    ) -> HostResult<T> {
        let (reader, state) = self.split();
        let mut output = std::mem::take(&mut state.output);
        output.clear();
        let result = produce(reader, state, &mut output);
        reader.charge(output.len() / BYTES_PER_FUEL);
        state.output = output;
        let value = result?;
        if state.output.is_empty() {
            self.write_u32(data_out, 0)?;
            self.write_u32(size_out, 0)?;
        } else {
            let (target, length) = (
                OutputTarget { data_out, size_out },
                state.output.len() as u32,
            );
            (state.journal).record_with_data(Event::Output { target, length }, &state.output);
            self.output = Some(target);
        }
        Ok(value)
    }

    #[cold]
    fn replay(&mut self) -> Option<u32> {
        let (memory, state) = self.memory.data_and_store_mut(&mut self.caller);
        loop {
            match state.journal.next_event()? {
                Event::Return(code) => return Some(code),
                Event::Output { target, length } => {
                    state
                        .journal
                        .next_data(length)?
                        .clone_into(&mut state.output);
                    self.output = Some(target);
                }
                Event::Write { address, length } => {
                    copy_to(memory, address, state.journal.next_data(length)?)?
                }
                Event::Callback(..) => return None,
            }
        }
    }
}

/// `None` if the address is out of bounds.
pub(crate) fn copy_to(memory: &mut [u8], address: u32, bytes: &[u8]) -> Option<()> {
    let target = memory.get_mut(range(address, bytes.len()));
    target.map(|target| target.copy_from_slice(bytes))
}

fn range(address: u32, length: usize) -> Range<usize> {
    address as usize..(address as usize).saturating_add(length)
}
