//! Leads all workers through a shutdown.
//!
//! The established connections drain first. Clients that would otherwise wait for the next process
//! are served meanwhile. Their calls may lead to further calls through this node, so it then stops
//! admitting them from the outside in, in the order of [`Admission`]. If that leaves work
//! unfinished, it admits them again and tries later.

use std::time::Duration;

use tokio::sync::{mpsc, oneshot};
use tokio::time::{Instant, sleep};

use crate::downstream::linger::DRAIN_IDLE_TIMEOUT;
use crate::runtime::command::{Admission, Command, DrainProgress, DrainStep};

pub(super) const OVERTIME: Duration = STEP_TIME.saturating_mul(OVERTIME_STEPS);
/// The time for the connections of one step to end, which is enough for the idle ones.
const STEP_TIME: Duration = DRAIN_IDLE_TIMEOUT.saturating_add(Duration::from_millis(250));
const OVERTIME_STEPS: u32 = 4;
const POLL_INTERVAL: Duration = Duration::from_millis(5);
/// Keeps the deadlines from overflowing.
const TIMEOUT_MAX: Duration = Duration::from_secs(365 * 24 * 3600);

/// One shutdown.
pub(super) struct Shutdown<'a> {
    workers: &'a [mpsc::Sender<Command>],
    /// When the connections from before the shutdown are cut.
    deadline: Instant,
    step_time: Duration,
}

impl<'a> Shutdown<'a> {
    pub(super) fn new(workers: &'a [mpsc::Sender<Command>], timeout: Duration) -> Self {
        Self {
            workers,
            deadline: Instant::now() + timeout.min(TIMEOUT_MAX),
            step_time: STEP_TIME.min(timeout),
        }
    }

    /// Returns when no work is left, or no time for it.
    pub(super) async fn drain(&self) {
        let (deadline, limit) = (self.deadline, self.overtime(OVERTIME_STEPS));
        if self.send(DrainStep::Start { deadline, limit }).await.open == 0 {
            self.wait(deadline, DrainProgress::is_drained).await;
            return;
        }
        let closing = deadline - self.step_time;
        while Instant::now() < closing && self.wait(closing, DrainProgress::is_drained).await {
            if self.try_to_close().await {
                return;
            }
            self.send(DrainStep::Admit(Admission::All)).await;
        }
        self.close().await;
        self.wait(deadline, DrainProgress::is_drained).await;
        if !self.send(DrainStep::Report).await.is_quiet() {
            self.wait(limit, DrainProgress::is_quiet).await;
            // The last responses have only begun.
            let soon = limit.min(Instant::now() + self.step_time);
            self.wait(soon, DrainProgress::is_drained).await;
        }
    }

    /// Cuts the remaining connections, and waits for the workers to end.
    pub(super) async fn stop_workers(self) {
        self.ask(Command::Stop).await;
    }

    /// Stops admitting clients. Returns false as soon as a connection outlasts its step.
    async fn try_to_close(&self) -> bool {
        for admission in [Admission::Services, Admission::Local, Admission::None] {
            let limit = Instant::now() + self.step_time;
            self.narrow(admission, limit).await;
            if !self.send(DrainStep::Report).await.is_drained() {
                return false;
            }
        }
        true
    }

    /// Stops admitting clients, whatever streams remain.
    async fn close(&self) {
        let last_try = self.overtime(OVERTIME_STEPS - 2);
        self.narrow(Admission::Services, last_try).await;
        while Instant::now() + self.step_time < last_try {
            if self.narrow(Admission::Local, Instant::now()).await
                && self.narrow(Admission::None, Instant::now()).await
            {
                return;
            }
            // A request may be waiting for a call of its own that was not admitted.
            let reopened = Instant::now();
            self.send(DrainStep::Admit(Admission::Services)).await;
            self.wait(last_try, |it| it.has_served(reopened)).await;
        }
        self.narrow(Admission::Local, last_try).await;
        self.narrow(Admission::None, last_try).await;
    }

    /// Admits fewer clients, and gives the connections of the others one step to end, and their
    /// requests until `limit` if that is later. Returns whether at most streams are left of them.
    async fn narrow(&self, admission: Admission, limit: Instant) -> bool {
        if admission != Admission::Services {
            // No chain of calls is interrupted at a moment without requests.
            let soon = Instant::now() + self.step_time / 5;
            self.wait(soon, DrainProgress::is_quiet).await;
        }
        self.send(DrainStep::Admit(admission)).await;
        let now = Instant::now();
        let has_ended = |it: &DrainProgress| it.newly_draining == 0;
        // A connection that was just accepted has yet to send its request.
        let arrived = now + self.step_time / 2;
        let is_served = |it: &DrainProgress| has_ended(it) || it.has_served(arrived);
        self.wait(now + self.step_time, has_ended).await || self.wait(limit, is_served).await
    }

    fn overtime(&self, steps: u32) -> Instant {
        self.deadline + self.step_time * steps
    }

    /// Returns whether the condition came to hold by `limit`.
    async fn wait(&self, limit: Instant, holds: impl Fn(&DrainProgress) -> bool) -> bool {
        loop {
            let progress = self.send(DrainStep::Report).await;
            if holds(&progress) || Instant::now() >= limit {
                return holds(&progress);
            }
            sleep(POLL_INTERVAL).await;
        }
    }

    async fn send(&self, step: DrainStep) -> DrainProgress {
        let reports = self.ask(|reply| Command::Drain(step, reply)).await;
        (reports.into_iter()).fold(DrainProgress::default(), DrainProgress::merge)
    }

    /// The replies of the workers that still run.
    async fn ask<T>(&self, command: impl Fn(oneshot::Sender<T>) -> Command) -> Vec<T> {
        let (mut pending, mut replies) = (Vec::new(), Vec::new());
        for worker in self.workers {
            let (sender, reply) = oneshot::channel();
            let _ = worker.send(command(sender)).await;
            pending.push(reply);
        }
        for reply in pending {
            replies.extend(reply.await);
        }
        replies
    }
}
