//! Runs one callback in time slices, and limits its CPU time.
//!
//! Fuel only determines how often the clock is read. It is no measure of work, because wasmi also
//! charges for the blocks that a branch skips, and Go compiles each function to one loop of blocks.

use std::mem::take;
use std::task::Poll;
use std::time::Duration;

use rustix::time::{ClockId, clock_gettime};
use wasmi::{
    Error, ResumableCall, ResumableCallHostTrap, ResumableCallOutOfFuel, Store, TrapCode, Val,
};

use super::exports::Exports;
use super::time_slice::TimeSlice;
use crate::abi::{Arguments, Callback, Status};
use crate::guest::{Suspension, copy_to};
use crate::journal::OutputTarget;
use crate::state::State;

/// The fuel between two readings of the clock. It lasts for less than a time slice.
const FUEL_PER_CHECK: u64 = 250_000;
/// A larger output buffer is not kept for the next host function.
const OUTPUT_BYTES_KEPT: usize = 64 << 10;

/// A callback that has not returned yet.
pub(super) struct Execution {
    callback: Callback,
    arguments: Arguments,
    /// Where the next time slice continues; `None` before the first.
    suspended: Option<Box<Step>>,
    /// Set while the plugin's allocator runs.
    allocation: Option<Box<Allocation>>,
    /// Excludes the last time slice, so that a short callback needs no system call.
    pub(super) cpu_used: Duration,
    pub(super) cpu_limit: Duration,
}

enum Step {
    Start,
    Continue(ResumableCallOutOfFuel),
    /// Call the allocator for this many bytes.
    Allocate(u32),
    /// Return this code from a host function.
    Return(ResumableCallHostTrap, u32),
    /// The callback has returned this.
    Finish(u32),
}

/// A host function that waits for memory for its output.
struct Allocation {
    caller: ResumableCallHostTrap,
    code: u32,
    target: OutputTarget,
    bytes: Vec<u8>,
}

impl Execution {
    pub(super) fn new(callback: Callback, arguments: Arguments, cpu_limit: Duration) -> Self {
        Self {
            callback,
            arguments,
            suspended: None,
            allocation: None,
            cpu_used: Duration::ZERO,
            cpu_limit,
        }
    }

    /// Runs until the callback ends or `slice` expires. Returns 0 for a callback without a result.
    pub(super) fn run(
        &mut self,
        store: &mut Store<State>,
        exports: &Exports,
        slice: &TimeSlice,
    ) -> Poll<Result<u32, Error>> {
        let (mut step, mut cpu_at_start) = match self.suspended.take() {
            Some(step) => (*step, Some(thread_cpu_time())),
            None => {
                store.set_fuel(FUEL_PER_CHECK)?;
                (Step::Start, None)
            }
        };
        loop {
            step = self.advance(step, store, exports)?;
            let required = match &step {
                Step::Finish(result) => return Poll::Ready(Ok(*result)),
                Step::Continue(call) => call.required_fuel(),
                _ if store.get_fuel()? == 0 => 0,
                _ => continue,
            };
            store.set_fuel(required.saturating_add(FUEL_PER_CHECK))?;
            let cpu_at_start = *cpu_at_start.get_or_insert_with(thread_cpu_time);
            if slice.has_expired() {
                self.cpu_used += thread_cpu_time().saturating_sub(cpu_at_start);
                if self.cpu_used > self.cpu_limit {
                    return Poll::Ready(Err(TrapCode::OutOfFuel.into()));
                }
                self.suspended = Some(Box::new(step));
                return Poll::Pending;
            }
        }
    }

    /// Takes one step, and returns the next.
    fn advance(
        &mut self,
        step: Step,
        store: &mut Store<State>,
        exports: &Exports,
    ) -> Result<Step, Error> {
        let (default, mut result) = (self.callback.default_result(), [value(0)]);
        let has_result = self.allocation.is_some() || default.is_some();
        let results = &mut result[..usize::from(has_result)];
        let call = match step {
            Step::Start => {
                let Some(function) = exports.callback(self.callback) else {
                    return Ok(Step::Finish(default.unwrap_or(0)));
                };
                let arguments = &self.arguments.map(value)[..self.callback.parameters()];
                function.call_resumable(&mut *store, arguments, results)
            }
            Step::Continue(call) => call.resume(&mut *store, results),
            Step::Allocate(size) => {
                (exports.allocator).call_resumable(&mut *store, &[value(size)], results)
            }
            Step::Return(call, code) => call.resume(&mut *store, &[value(code)], results),
            Step::Finish(_) => return Ok(step),
        };
        let result = result[0].i32().unwrap_or(0).cast_unsigned();
        match call? {
            ResumableCall::OutOfFuel(call) => Ok(Step::Continue(call)),
            ResumableCall::HostTrap(call) => self.after_host_function(call, store.data_mut()),
            ResumableCall::Finished => Ok(match self.allocation.take() {
                Some(allocation) => allocation.complete(result, store, exports),
                None => Step::Finish(result),
            }),
        }
    }

    fn after_host_function(
        &mut self,
        caller: ResumableCallHostTrap,
        state: &mut State,
    ) -> Result<Step, Error> {
        let Some(&Suspension { code, output }) = caller.host_error().downcast_ref() else {
            return Err(caller.into_host_error());
        };
        let Some(target) = output else {
            return Ok(Step::Return(caller, code));
        };
        // The allocator must not recurse through a host function.
        if self.allocation.is_some() {
            return Ok(Step::Return(caller, Status::InvalidMemoryAccess as u32));
        }
        let (size, bytes) = (state.output.len() as u32, take(&mut state.output));
        self.allocation = Some(Box::new(Allocation {
            caller,
            code,
            target,
            bytes,
        }));
        Ok(Step::Allocate(size))
    }
}

impl Allocation {
    /// Copies the output to `address`, which is 0 if the plugin has no memory for it.
    fn complete(self, address: u32, store: &mut Store<State>, exports: &Exports) -> Step {
        let (memory, state) = exports.memory.data_and_store_mut(store);
        let mut write = |address, bytes: &[u8]| copy_to(memory, address, bytes).is_some();
        let size = self.bytes.len() as u32;
        let is_written = address != 0
            && write(address, &self.bytes)
            && write(self.target.data_out, &address.to_le_bytes())
            && write(self.target.size_out, &size.to_le_bytes());
        if self.bytes.capacity() <= OUTPUT_BYTES_KEPT {
            state.output = self.bytes;
        }
        match is_written {
            true => Step::Return(self.caller, self.code),
            false => Step::Return(self.caller, Status::InvalidMemoryAccess as u32),
        }
    }
}

fn value(number: u32) -> Val {
    Val::I32(number.cast_signed())
}

fn thread_cpu_time() -> Duration {
    let time = clock_gettime(ClockId::ThreadCPUTime);
    Duration::new(time.tv_sec as u64, time.tv_nsec as u32)
}
