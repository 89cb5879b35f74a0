//! One instance of a plugin, which survives the failure of a callback.
//!
//! A trap leaves an instance unusable: locks stay held, and the stack pointer is lost. A new one
//! would know neither the other requests in flight nor the plugin's caches. So the failed callback
//! is undone: the last checkpoint is restored, and the journal is replayed up to that callback.

mod checkpoint;
mod exports;

use std::fmt::Display;
use std::sync::Arc;

use tracing::Level;
use wasmi::Store;

use self::checkpoint::Checkpoint;
use self::exports::Exports;
use crate::abi::{Arguments, Callback, ROOT_CONTEXT};
use crate::error::{Failure, LoadError, describe};
use crate::journal::{Event, Position, diverged};
use crate::plugin::Plugin;
use crate::state::State;

/// Starting may consume the fuel of this many callbacks, within the bounds below.
const START_FUEL_FACTOR: u64 = 20;
const START_FUEL_MIN: u64 = 500_000_000;
/// Admission starts plugins too, and other config changes wait for that.
const START_FUEL_MAX: u64 = 2_000_000_000;
/// After this many failures without a success, the plugin's own state is the likely cause.
const FAILURES_IN_A_ROW_MAX: u32 = 3;

pub(crate) struct Vm {
    store: Store<State>,
    exports: Exports,
    checkpoint: Checkpoint,
    /// The requests that have failed since one succeeded.
    pub(crate) failed_requests: u32,
    /// The ticks that have failed since one succeeded.
    pub(crate) failed_ticks: u32,
    /// Undoing a callback has left the root context waiting for a response that will never come.
    pub(crate) has_lost_response: bool,
    /// It ran out of memory, and undoing the callback freed little.
    is_full: bool,
    /// A callback could not be undone, so no other may run.
    is_lost: bool,
}

impl Vm {
    /// Instantiates the module, and runs the initialization of its language's runtime.
    pub(crate) fn load(plugin: Arc<Plugin>) -> Result<Self, LoadError> {
        let fuel = (START_FUEL_FACTOR * plugin.settings.fuel).clamp(START_FUEL_MIN, START_FUEL_MAX);
        let mut store = new_store(plugin);
        store.set_fuel(fuel).map_err(LoadError::new)?;
        let mut vm = Self {
            exports: Exports::instantiate(&mut store)?,
            store,
            checkpoint: Checkpoint::default(),
            failed_requests: 0,
            failed_ticks: 0,
            has_lost_response: false,
            is_full: false,
            is_lost: false,
        };
        let entry_points: &[Callback] = match vm.exports.callback(Callback::Initialize) {
            Some(_) => &[Callback::StartSection, Callback::Initialize, Callback::Main],
            None => &[Callback::StartSection, Callback::Start],
        };
        for callback in entry_points {
            vm.call_at_start(*callback, 0, 0)?;
        }
        Ok(vm)
    }

    /// Creates an instance that is ready for requests. It may take seconds.
    pub(crate) fn start(plugin: &Arc<Plugin>) -> Result<Self, LoadError> {
        let mut vm = Self::load(plugin.clone())?;
        vm.call_at_start(Callback::ContextCreate, ROOT_CONTEXT, 0)?;
        for (callback, field, config) in [
            (Callback::VmStart, "vm_config", &plugin.settings.vm_config),
            (Callback::Configure, "config", &plugin.settings.config),
        ] {
            if vm.call_at_start(callback, ROOT_CONTEXT, config.len() as u32)? == 0 {
                let problem = format_args!("the plugin rejected its `{field}`");
                return Err(vm.start_error(problem, "; see its documentation"));
            }
        }
        vm.checkpoint.save(&mut vm.store, &vm.exports);
        Ok(vm)
    }

    pub(crate) fn state(&mut self) -> &mut State {
        self.store.data_mut()
    }

    /// Whether new requests are better served by a new instance.
    pub(crate) fn needs_restart(&self) -> bool {
        let failures = self.failed_requests.max(self.failed_ticks);
        self.is_lost || self.is_full || self.has_lost_response || failures >= FAILURES_IN_A_ROW_MAX
    }

    /// Runs a callback for the context in its first argument. If it fails, the instance is as it
    /// was before, and the callback's HTTP calls are not sent.
    pub(crate) fn call(
        &mut self,
        callback: Callback,
        arguments: Arguments,
    ) -> Result<u32, Failure> {
        if self.is_lost {
            return Err(Failure::Trap);
        }
        let Some(function) = self.exports.callback(callback) else {
            return Ok(callback.default_result().unwrap_or(0));
        };
        let state = self.store.data_mut();
        let (start, unsent, timer) = (state.journal.end(), state.calls.unsent.len(), state.timer);
        let fuel = state.plugin.settings.fuel;
        state.effective_context = arguments[0];
        state.journal.record(Event::Callback(callback, arguments));

        let result = self.store.set_fuel(fuel);
        match result.and_then(|()| function.call(&mut self.store, arguments)) {
            Ok(result) => {
                self.checkpoint.fuel_since += fuel - self.store.get_fuel().unwrap_or(0);
                if self.checkpoint.is_due(self.store.data()) {
                    self.checkpoint.save(&mut self.store, &self.exports);
                }
                Ok(result)
            }
            Err(error) => {
                let state = self.store.data_mut();
                state.timer = timer;
                for call in state.calls.unsent.split_off(unsent) {
                    state.end_call(call.ticket);
                }
                Err(self.recover(callback, &error, start))
            }
        }
    }

    /// Fails the request with this context, if there is one.
    pub(crate) fn fail_request(&mut self, context: u32, reason: &'static str) {
        let state = self.store.data_mut();
        if let Some(stream) = state.streams.get_mut(&context)
            && stream.failure.is_none()
        {
            stream.fail(reason, state.plugin.settings.fail_open);
            self.failed_requests = self.failed_requests.saturating_add(1);
        }
    }

    pub(crate) fn log_error(&mut self, message: impl Display) {
        let state = self.store.data_mut();
        let names = state.plugin.names.as_ref();
        (state.log).write(names, Level::ERROR, message.to_string().as_bytes());
    }

    #[cold]
    fn recover(&mut self, callback: Callback, error: &wasmi::Error, start: Position) -> Failure {
        let (failure, plugin) = (Failure::of(error), self.state().plugin.clone());
        plugin.metrics.count_failure(failure);
        self.log_error(format_args!("{} {}", callback.name(), describe(error)));
        match self.roll_back(start) {
            Ok(()) => {
                let used = self.exports.memory.data_size(&self.store);
                let is_leaking = used > plugin.settings.memory_bytes / 2;
                self.is_full |= failure == Failure::OutOfMemory && is_leaking;
            }
            Err(error) => {
                self.is_lost = true;
                self.log_error(format_args!("the instance cannot be restored: {error}"));
                for stream in self.state().streams.values_mut() {
                    stream.fail(failure.name(), plugin.settings.fail_open);
                }
            }
        }
        failure
    }

    /// Rebuilds the instance as it was when its journal ended at `end`. This needs a new store,
    /// because a memory cannot shrink.
    fn roll_back(&mut self, end: Position) -> Result<(), wasmi::Error> {
        let mut store = new_store(self.state().plugin.clone());
        std::mem::swap(store.data_mut(), self.store.data_mut());
        self.store = store;
        let exports = Exports::instantiate(&mut self.store);
        self.exports = exports.map_err(|error| wasmi::Error::new(error.to_string()))?;
        self.checkpoint.restore(&mut self.store, &self.exports)?;

        self.state().journal.rewind(end);
        self.store.set_fuel(self.checkpoint.fuel_since)?;
        while let Some(event) = self.state().journal.next_event() {
            let Event::Callback(callback, arguments) = event else {
                return Err(diverged());
            };
            let function = self.exports.callback(callback).ok_or_else(diverged)?;
            function.call(&mut self.store, arguments)?;
        }
        // So that the next failure does not replay the same callbacks.
        self.checkpoint.save(&mut self.store, &self.exports);
        Ok(())
    }

    fn call_at_start(&mut self, callback: Callback, a: u32, b: u32) -> Result<u32, LoadError> {
        let Some(function) = self.exports.callback(callback) else {
            return Ok(callback.default_result().unwrap_or(0));
        };
        self.state().effective_context = ROOT_CONTEXT;
        self.state().log.last_problem = None;
        match function.call(&mut self.store, [a, b, 0, 0, 0]) {
            Ok(result) => Ok(result),
            // A WASI command exits when its `main` returns.
            Err(error) if callback == Callback::Start && error.i32_exit_status() == Some(0) => {
                Ok(0)
            }
            Err(error) => {
                let problem = format!("`{}` {}", callback.name(), describe(&error));
                Err(self.start_error(problem, ""))
            }
        }
    }

    /// Quotes the plugin's last error message, or else ends with `remedy`.
    fn start_error(&mut self, problem: impl Display, remedy: &str) -> LoadError {
        LoadError::new(match self.state().log.last_problem.take() {
            Some(message) => format!("{problem}; it logged: {message}"),
            None => format!("{problem}{remedy}"),
        })
    }
}

fn new_store(plugin: Arc<Plugin>) -> Store<State> {
    let engine = plugin.module.code.engine().clone();
    let mut store = Store::new(&engine, State::new(plugin));
    store.limiter(|state| &mut state.limits);
    store
}
