//! A host function's access to the instance that called it.
//!
//! Every access is bounds-checked and paid for with fuel, and every change to the instance is
//! recorded in its journal.

use std::cell::Cell;
use std::ops::Range;

use wasmi::{Caller, Memory, TrapCode};

use crate::abi::{Errno, Status};
use crate::journal::{Event, diverged};
use crate::state::State;

/// The fuel for any host function. It stands for the time that a typical one takes.
const CALL_COST: usize = 250;
/// How many bytes a host function reads or writes for one unit of fuel.
const BYTES_PER_FUEL: usize = 2;
/// A larger output buffer is not kept for the next call.
const OUTPUT_BYTES_KEPT: usize = 64 << 10;

/// The result of a host function.
pub(crate) type HostResult<T = ()> = Result<T, HostError>;

pub(crate) enum HostError {
    /// Returned to the plugin.
    Code(u32),
    /// An address is out of bounds. The code for that differs between proxy-wasm and WASI.
    Fault,
    /// Ends the callback.
    Trap(wasmi::Error),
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

/// The instance that called a host function.
pub(crate) struct Guest<'a> {
    caller: Caller<'a, State>,
    memory: Memory,
    cost: Cell<usize>,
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
        };
        if guest.state().journal.is_replaying() {
            return guest.replay();
        }
        let code = match function(&mut guest) {
            Ok(()) => 0,
            Err(HostError::Code(code)) => code,
            Err(HostError::Fault) => fault,
            Err(HostError::Trap(error)) => return Err(error),
        };
        let fuel = guest
            .caller
            .get_fuel()?
            .checked_sub(guest.cost.get() as u64);
        guest.caller.set_fuel(fuel.ok_or(TrapCode::OutOfFuel)?)?;
        guest.state().journal.record(Event::Return(code));
        Ok(code)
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
        let target = memory.get_mut(range(address, bytes.len()));
        target.ok_or(HostError::Fault)?.copy_from_slice(bytes);
        state.journal.record_write(address, bytes);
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
    /// at `data_out` and its length at `size_out`.
    pub(crate) fn return_bytes<T>(
        &mut self,
        data_out: u32,
        size_out: u32,
        produce: impl FnOnce(Reader<'_>, &mut State, &mut Vec<u8>) -> HostResult<T>,
    ) -> HostResult<T> {
        let (reader, state) = self.split();
        let mut output = std::mem::take(&mut state.output);
        output.clear();
        let result = produce(reader, state, &mut output).and_then(|value| {
            let address = self.copy_in(&output)?;
            self.write_u32(data_out, address)?;
            self.write_u32(size_out, output.len() as u32)?;
            Ok(value)
        });
        if output.capacity() <= OUTPUT_BYTES_KEPT {
            self.state().output = output;
        }
        result
    }

    fn copy_in(&mut self, bytes: &[u8]) -> HostResult<u32> {
        if bytes.is_empty() {
            return Ok(0);
        }
        // Charged now, because the bytes have been produced even if there is no memory for them.
        self.split().0.charge(bytes.len() / BYTES_PER_FUEL);
        match self.allocate(bytes.len() as u32).map_err(HostError::Trap)? {
            0 => Err(HostError::Fault),
            address => self.write(address, bytes).map(|()| address),
        }
    }

    /// Returns 0 if there is no memory.
    fn allocate(&mut self, size: u32) -> Result<u32, wasmi::Error> {
        let Some(allocator) = self.state().allocator.take() else {
            return Ok(0);
        };
        self.state().journal.record(Event::Allocate(size));
        let address = allocator.call(&mut self.caller, size);
        self.state().allocator = Some(allocator);
        address
    }

    #[cold]
    fn replay(&mut self) -> Result<u32, wasmi::Error> {
        loop {
            match self.state().journal.next_event() {
                Some(Event::Return(code)) => return Ok(code),
                Some(Event::Allocate(size)) => {
                    self.allocate(size)?;
                }
                Some(Event::Write { address, length }) => {
                    let (memory, state) = self.memory.data_and_store_mut(&mut self.caller);
                    let bytes = state.journal.next_data(length).ok_or_else(diverged)?;
                    let target = memory.get_mut(range(address, bytes.len()));
                    target.ok_or_else(diverged)?.copy_from_slice(bytes);
                }
                Some(Event::Callback(..)) | None => return Err(diverged()),
            }
        }
    }
}

fn range(address: u32, length: usize) -> Range<usize> {
    address as usize..(address as usize).saturating_add(length)
}
