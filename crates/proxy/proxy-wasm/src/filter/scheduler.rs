//! Runs the callbacks of one instance, one at a time and in order.
//!
//! A callback starts in the task that submits it, and nearly always ends there. One that outlasts its
//! time slice continues in the background task, so that the worker serves its other connections.

use std::collections::VecDeque;
use std::rc::Rc;
use std::task::Poll;
use std::time::{Duration, Instant};

use tokio::sync::Notify;

use super::job::Job;
use crate::abi::Callback;
use crate::vm::time_slice::TimeSlice;
use crate::vm::{Invocation, Vm};

/// New requests avoid an instance whose callback has used this much CPU time.
const STALL_TIME: Duration = Duration::from_millis(250);
/// Once a request has waited for this share of `cpu_limit`, the callbacks in its way get less time.
const CONTENDED_AFTER: f64 = 0.3;
/// They keep this share of `cpu_limit`, and more in proportion to the size of their bodies.
const CONTENDED_SHARE: f64 = 0.05;
const FULL_SHARE_BODY_BYTES: f64 = (1 << 20) as f64;

pub(super) struct Scheduler {
    pub(super) vm: Vm,
    /// Bounded by the requests and HTTP calls in the instance, each of which has a few jobs at most.
    /// One that delays a request has the time at which it began to wait.
    queue: VecDeque<(Job, Option<Instant>)>,
    suspended: Option<(Job, Invocation)>,
    /// The jobs so far that have ended.
    pub(super) jobs_ended: u64,
    /// The events of the root context that are queued or running.
    pub(super) root_events: usize,
    worker: usize,
    /// Notified when the instance has cleared a backlog.
    available: Rc<Notify>,
}

impl Scheduler {
    pub(super) fn new(vm: Vm, worker: usize, available: Rc<Notify>) -> Self {
        Self {
            vm,
            queue: VecDeque::new(),
            suspended: None,
            jobs_ended: 0,
            root_events: 0,
            worker,
            available,
        }
    }

    pub(super) fn is_idle(&self) -> bool {
        self.suspended.is_none() && self.queue.is_empty()
    }

    pub(super) fn is_stalled(&self) -> bool {
        (self.suspended.as_ref()).is_some_and(|(_, invocation)| invocation.cpu_used() >= STALL_TIME)
    }

    /// Queues `jobs`, and starts them at once if the instance is idle.
    pub(super) fn submit(&mut self, jobs: impl IntoIterator<Item = Job>) {
        let was_idle = self.is_idle();
        for job in jobs {
            if let Some(id) = job.request()
                && let Some(stream) = self.vm.state().streams.get_mut(&id)
            {
                stream.callbacks += 1;
            }
            self.root_events += usize::from(job.is_root_event());
            let since = (!was_idle && job.delays_request()).then(Instant::now);
            self.queue.push_back((job, since));
        }
        if was_idle {
            self.run_slice();
            if !self.is_idle() {
                self.vm.state().mailbox.wake.notify_one();
            }
        }
    }

    /// Stops a loop early, rather than let it make another request time out.
    pub(super) fn note_waiting_request(&mut self, since: Instant) {
        let state = self.vm.state();
        let limit = state.plugin.settings.cpu_limit;
        if let Some((job, invocation)) = &mut self.suspended
            && since.elapsed() >= limit.mul_f64(CONTENDED_AFTER)
        {
            let share = CONTENDED_SHARE + job.body_bytes(state) as f64 / FULL_SHARE_BODY_BYTES;
            invocation.lower_cpu_limit(limit.mul_f64(share.min(1.0)));
        }
    }

    /// Gives the backlog, if there is one, another time slice.
    pub(super) fn resume(&mut self) {
        if let Some(since) = self.queue.iter().find_map(|(_, since)| *since) {
            self.note_waiting_request(since);
        }
        if !self.is_idle() {
            self.run_slice();
            if self.is_idle() {
                self.available.notify_waiters();
            }
        }
    }

    fn run_slice(&mut self) {
        let mut slice = TimeSlice::start();
        while slice.admits_step()
            && let Some((job, mut invocation)) = self.suspended.take().or_else(|| self.begin_next())
        {
            let Poll::Ready(result) = self.vm.run(&mut invocation, &mut slice) else {
                self.suspended = Some((job, invocation));
                return;
            };
            job.complete(&mut self.vm, result, invocation.cpu_used());
            self.end(&job);
        }
    }

    fn begin_next(&mut self) -> Option<(Job, Invocation)> {
        loop {
            let (mut job, _) = self.queue.pop_front()?;
            match job.prepare(&mut self.vm) {
                Some((callback, arguments)) => {
                    return Some((job, self.vm.begin(callback, arguments)));
                }
                None => self.end(&job),
            }
        }
    }

    /// Wakes the requests that have waited for `job`.
    fn end(&mut self, job: &Job) {
        self.jobs_ended += 1;
        self.root_events -= usize::from(job.is_root_event());
        let state = self.vm.state();
        if let Some(stream) = job.request().and_then(|id| state.streams.get_mut(&id)) {
            stream.callbacks -= 1;
            stream.wake();
        }
        while let Some(id) = state.selected.pop() {
            if let Some(stream) = state.streams.get_mut(&id) {
                stream.is_selected = false;
                stream.wake();
            }
        }
        if let Job::End(id, Callback::Delete) = job {
            self.remove_request(*id);
        }
    }

    fn remove_request(&mut self, id: u32) {
        let Some(stream) = self.vm.state().streams.remove(&id) else {
            return;
        };
        if stream.failure.is_none() {
            self.vm.failed_requests = 0;
        }
        let plugin = &self.vm.state().plugin;
        let result = match stream.failure {
            Some(_) if stream.has_failed_open => "failed_open",
            Some(_) => "failed",
            None if stream.has_replied => "replied",
            None => "continued",
        };
        plugin.metrics.results.count(self.worker, result);
    }
}
