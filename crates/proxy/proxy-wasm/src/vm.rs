//! One instance of a plugin, which survives the failure of a callback.
//!
//! A trap leaves an instance unusable: locks stay held, and the stack pointer is lost. A new one
//! would know neither the other requests in flight nor the plugin's caches. So the failed callback
//! is undone: the last checkpoint is restored, and the journal is replayed up to that callback.

mod checkpoint;
mod execution;
mod exports;
pub(crate) mod time_slice;

use std::fmt::Display;
use std::mem::take;
use std::sync::Arc;
use std::task::{Poll, ready};
use std::time::Duration;

use tracing::Level;
use wasmi::Store;

use self::checkpoint::Checkpoint;
use self::execution::Execution;
use self::exports::Exports;
use self::time_slice::TimeSlice;
use crate::abi::{Arguments, Callback, ROOT_CONTEXT};
use crate::error::{Failure, LoadError, describe};
use crate::journal::{Event, Position, diverged};
use crate::plugin::Plugin;
use crate::state::{State, Timer};

/// Starting may take the CPU time of this many callbacks, within the bounds below.
const START_CPU_FACTOR: u32 = 3;
const START_CPU_MIN: Duration = Duration::from_secs(1);
/// Admission starts plugins too, and other config changes wait for that.
const START_CPU_MAX: Duration = Duration::from_secs(60);
/// A replay may be slower than the first run. Only one that has diverged exceeds `cpu_limit` by this.
const REPLAY_CPU_MARGIN: Duration = Duration::from_secs(30);
/// After this many failures without a success, the plugin's own state is the likely cause.
const FAILURES_IN_A_ROW_MAX: u32 = 3;

pub(crate) struct Vm {
    store: Store<State>,
    exports: Exports,
    checkpoint: Checkpoint,
    /// The CPU time that is left for starting.
    start_budget: Duration,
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

/// A callback, and the rollback or checkpoint after it. No other may begin until it has ended.
pub(crate) struct Invocation {
    callback: Callback,
    execution: Execution,
    stage: Stage,
    result: Result<u32, Failure>,
    journal_before: Position,
    timer_before: Option<Timer>,
}

enum Stage {
    Running,
    Restoring,
    Replaying(Option<Execution>),
    Saving,
    Ended,
}

impl Invocation {
    pub(crate) fn lower_cpu_limit(&mut self, limit: Duration) {
        self.execution.cpu_limit = self.execution.cpu_limit.min(limit);
    }

    pub(crate) fn cpu_used(&self) -> Duration {
        self.execution.cpu_used
    }
}

impl Vm {
    /// Instantiates the module, and runs the initialization of its language's runtime.
    pub(crate) fn load(plugin: Arc<Plugin>) -> Result<Self, LoadError> {
        let start_budget = START_CPU_FACTOR * plugin.settings.cpu_limit;
        let mut store = new_store(plugin);
        let mut vm = Self {
            exports: Exports::instantiate(&mut store)?,
            store,
            checkpoint: Checkpoint::default(),
            start_budget: start_budget.clamp(START_CPU_MIN, START_CPU_MAX),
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
                let error = match vm.logged_problem() {
                    Some(logged) => LoadError::with_remedy(problem, &logged),
                    None => LoadError::with_remedy(problem, "see its documentation"),
                };
                return Err(error);
            }
        }
        vm.state().calls.commit();
        to_completion(|slice| vm.checkpoint.save(&mut vm.store, &vm.exports, slice));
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

    /// Prepares a callback for the context in its first argument.
    pub(crate) fn begin(&mut self, callback: Callback, arguments: Arguments) -> Invocation {
        let state = self.store.data_mut();
        let journal_before = state.journal.end();
        state.effective_context = arguments[0];
        state.journal.record(Event::Callback(callback, arguments));
        Invocation {
            callback,
            execution: Execution::new(callback, arguments, state.plugin.settings.cpu_limit),
            stage: if self.is_lost {
                Stage::Ended
            } else {
                Stage::Running
            },
            result: Err(Failure::Trap),
            journal_before,
            timer_before: state.timer,
        }
    }

    /// Continues `invocation` until it ends or `slice` expires. If it fails, the instance is as it
    /// was before, and the callback's HTTP calls are not sent.
    pub(crate) fn run(
        &mut self,
        invocation: &mut Invocation,
        slice: &mut TimeSlice,
    ) -> Poll<Result<u32, Failure>> {
        loop {
            let next = match &mut invocation.stage {
                Stage::Running => ready!(self.execute(invocation, slice)),
                Stage::Restoring => {
                    let restored = (self.checkpoint).restore(&mut self.store, &self.exports, slice);
                    ready!(restored).map(|()| Stage::Replaying(None))
                }
                Stage::Replaying(current) => {
                    let replayed = ready!(self.replay(current, slice));
                    let used = self.exports.memory.data_size(&self.store);
                    let is_leaking = used > self.state().plugin.settings.memory_bytes / 2;
                    self.is_full |= invocation.result == Err(Failure::OutOfMemory) && is_leaking;
                    // So that the next failure does not replay the same callbacks.
                    replayed.map(|()| Stage::Saving)
                }
                Stage::Saving => {
                    ready!(self.checkpoint.save(&mut self.store, &self.exports, slice));
                    Ok(Stage::Ended)
                }
                Stage::Ended => return Poll::Ready(invocation.result),
            };
            invocation.stage = next.unwrap_or_else(|error| {
                self.abandon(&error, invocation.result.err().unwrap_or(Failure::Trap));
                Stage::Ended
            });
        }
    }

    /// Fails the request with this context, if there is one.
    pub(crate) fn fail_request(&mut self, context: u32, reason: &'static str, fail_open: bool) {
        let state = self.store.data_mut();
        if let Some(stream) = state.streams.get_mut(&context)
            && stream.failure.is_none()
        {
            stream.fail(reason, fail_open);
            self.failed_requests = self.failed_requests.saturating_add(1);
        }
    }

    pub(crate) fn log_error(&mut self, message: impl Display) {
        let state = self.store.data_mut();
        let names = state.plugin.names.as_ref();
        (state.log).write(names, Level::ERROR, message.to_string().as_bytes());
    }

    /// An error means that the callback failed and cannot be undone.
    fn execute(
        &mut self,
        invocation: &mut Invocation,
        slice: &mut TimeSlice,
    ) -> Poll<Result<Stage, wasmi::Error>> {
        let result = (invocation.execution).run(&mut self.store, &self.exports, slice);
        self.checkpoint.time_since += slice.lap();
        let result = ready!(result);
        invocation.result = result.as_ref().copied().map_err(Failure::of);
        if let Err(error) = result {
            return Poll::Ready(self.begin_rollback(invocation, &error));
        }
        self.state().calls.commit();
        Poll::Ready(Ok(match self.checkpoint.is_due(self.store.data()) {
            true => Stage::Saving,
            false => Stage::Ended,
        }))
    }

    /// Moves the state to a new store, because a memory cannot shrink.
    #[cold]
    fn begin_rollback(
        &mut self,
        failed: &Invocation,
        error: &wasmi::Error,
    ) -> Result<Stage, wasmi::Error> {
        let name = failed.callback.name();
        self.log_error(describe(name, error));
        let state = self.store.data_mut();
        state.plugin.metrics.count_failure(Failure::of(error));
        state.timer = failed.timer_before;
        for call in take(&mut state.calls.unsent) {
            state.end_call(call.ticket);
        }
        state.journal.rewind(failed.journal_before);

        let mut store = new_store(state.plugin.clone());
        std::mem::swap(store.data_mut(), state);
        self.store = store;
        let exports = Exports::instantiate(&mut self.store);
        self.exports = exports.map_err(|error| wasmi::Error::new(error.to_string()))?;
        Ok(Stage::Restoring)
    }

    /// Repeats the callbacks in the journal.
    fn replay(
        &mut self,
        current: &mut Option<Execution>,
        slice: &mut TimeSlice,
    ) -> Poll<Result<(), wasmi::Error>> {
        let cpu_limit = self.state().plugin.settings.cpu_limit + REPLAY_CPU_MARGIN;
        while slice.admits_step() {
            if let Some(execution) = current {
                ready!(execution.run(&mut self.store, &self.exports, slice))?;
            }
            *current = match self.state().journal.next_event() {
                Some(Event::Callback(callback, arguments)) => {
                    Some(Execution::new(callback, arguments, cpu_limit))
                }
                Some(_) => return Poll::Ready(Err(diverged())),
                None => return Poll::Ready(Ok(())),
            };
        }
        Poll::Pending
    }

    #[cold]
    fn abandon(&mut self, error: &wasmi::Error, failure: Failure) {
        self.is_lost = true;
        self.log_error(format_args!("the instance cannot be restored: {error}"));
        let state = self.store.data_mut();
        for stream in state.streams.values_mut() {
            stream.fail(failure.name(), state.plugin.settings.fail_open);
        }
    }

    fn call_at_start(&mut self, callback: Callback, a: u32, b: u32) -> Result<u32, LoadError> {
        self.state().effective_context = ROOT_CONTEXT;
        self.state().log.last_problem = None;
        let mut execution = Execution::new(callback, [a, b, 0, 0, 0], self.start_budget);
        let result = to_completion(|slice| execution.run(&mut self.store, &self.exports, slice));
        self.start_budget = self.start_budget.saturating_sub(execution.cpu_used);
        match result {
            Ok(result) => Ok(result),
            // A WASI command exits when its `main` returns.
            Err(error) if callback == Callback::Start && error.i32_exit_status() == Some(0) => {
                Ok(0)
            }
            Err(error) => {
                let error = describe(format_args!("`{}`", callback.name()), &error);
                Err(match self.logged_problem() {
                    Some(logged) => LoadError::with_remedy(error, &logged),
                    None => error,
                })
            }
        }
    }

    /// Quotes the plugin's last error message, which takes the place of a remedy.
    fn logged_problem(&mut self) -> Option<String> {
        let message = self.state().log.last_problem.take()?;
        Some(format!("it logged: {message}"))
    }
}

/// Runs time slices back to back, on a thread that may block.
fn to_completion<T>(mut run: impl FnMut(&mut TimeSlice) -> Poll<T>) -> T {
    loop {
        if let Poll::Ready(result) = run(&mut TimeSlice::start()) {
            return result;
        }
    }
}

fn new_store(plugin: Arc<Plugin>) -> Store<State> {
    let engine = plugin.module.code.engine().clone();
    let mut store = Store::new(&engine, State::new(plugin));
    store.limiter(|state| &mut state.limits);
    store
}
