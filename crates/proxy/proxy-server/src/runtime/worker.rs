//! A worker thread and its main loop.
//!
//! The loop applies the server's commands, picks up new endpoint sets, and runs periodic
//! housekeeping. Connections are served by other tasks on the same thread.

use std::rc::Rc;
use std::sync::Arc;
use std::time::Duration;
use std::{io, thread};

use tokio::runtime::{Builder, Handle, LocalOptions, RuntimeMetrics};
use tokio::sync::mpsc;
use tokio::task::spawn_local;
use tokio::time::{Instant, MissedTickBehavior, interval};

use crate::cluster::{ClusterUpdates, Reachability};
use crate::context::pacing::Pace;
use crate::context::{NodeHandles, Worker};
use crate::executor::Executor;
use crate::net::io::run_batches;
use crate::runtime::command::Command;
use crate::runtime::listeners::Listeners;
use crate::runtime::liveness::Heartbeat;

/// How often a worker examines its upstream connections and flushes its access log and spans.
const TICK: Duration = Duration::from_millis(500);

/// The parameters of a worker thread.
#[derive(Debug)]
pub(crate) struct WorkerThread {
    pub(crate) index: usize,
    /// This worker's share of the downstream connection limit.
    pub(crate) connections_max: usize,
    pub(crate) node: NodeHandles,
    pub(crate) commands: mpsc::Receiver<Command>,
    /// Announces new endpoint sets.
    pub(crate) cluster_updates: ClusterUpdates,
    pub(crate) heartbeat: Arc<Heartbeat>,
    /// Set for the one worker that dials suspects.
    pub(crate) reachability: Option<Reachability>,
}

impl WorkerThread {
    /// Starts the worker, which runs until it receives [`Command::Stop`]. The returned metrics can
    /// be read without waking it.
    pub(crate) fn spawn(self, executor: Executor) -> io::Result<RuntimeMetrics> {
        if executor == Executor::Local {
            spawn_local(self.run());
            return Ok(Handle::current().metrics());
        }
        let (started_sender, started) = std::sync::mpsc::channel();
        let thread = thread::Builder::new().name(format!("worker-{}", self.index));
        thread.spawn(move || {
            let heartbeat = Arc::clone(&self.heartbeat);
            heartbeat.count_panics();
            let mut builder = Builder::new_current_thread();
            builder.thread_keep_alive(lifecycle::THREAD_KEEP_ALIVE);
            match builder.enable_all().build_local(LocalOptions::default()) {
                Ok(runtime) => {
                    let _ = started_sender.send(Ok(runtime.metrics()));
                    // Run the loop as a task, so that it is scheduled fairly and its panic is
                    // caught.
                    let running = runtime.spawn_local(self.run());
                    // A panic has already been reported by the panic hook.
                    if runtime.block_on(running).is_err() {
                        heartbeat.set_crashed();
                    }
                }
                Err(error) => drop(started_sender.send(Err(error))),
            }
        })?;
        started.recv().map_err(io::Error::other)?
    }

    async fn run(self) {
        let Self {
            index,
            connections_max,
            node,
            mut commands,
            mut cluster_updates,
            heartbeat,
            reachability,
        } = self;
        if let Some(reachability) = reachability {
            spawn_local(reachability.run());
        }
        let worker = Worker::new(index, connections_max, node);
        let worker = Rc::new(worker);
        let paced = worker.clone();
        spawn_local(run_batches(move |tasks| paced.pacer.admit_turn(tasks)));
        let paced = worker.clone();
        spawn_local(async move { paced.pacer.run(Pace::REQUESTS).await });
        let paced = worker.clone();
        spawn_local(async move { paced.handshake_pacer.run(Pace::HANDSHAKES).await });
        let mut listeners = Listeners::new(worker.clone());
        let mut tick = interval(TICK);
        tick.set_missed_tick_behavior(MissedTickBehavior::Delay);
        loop {
            tokio::select! {
                // A closed channel disables its branch, and the worker keeps serving.
                Some(command) = commands.recv() => match command {
                    Command::Apply(apply) => {
                        #[cfg(debug_assertions)]
                        super::test_faults::inject(&apply.snapshot);
                        listeners.apply(apply).await;
                    }
                    Command::ReadSample(reply) => drop(reply.send(worker.sampler.read())),
                    Command::Forward(relay) => drop(spawn_local(relay.run(worker.clone()))),
                    Command::Drain(step, reply) => {
                        heartbeat.set_draining();
                        let _ = reply.send(listeners.drain(step).await);
                    }
                    Command::Stop(done) => {
                        listeners.stop().await;
                        worker.spans.flush();
                        worker.log.close().await;
                        let _ = done.send(());
                        return;
                    }
                },
                true = cluster_updates.changed() => {
                    worker.routing().refresh(cluster_updates.take().as_deref());
                }
                _ = tick.tick() => {
                    heartbeat.beat();
                    #[cfg(debug_assertions)]
                    super::test_faults::crash_on_request();
                    sweep(&worker, Instant::now());
                    listeners.check_client_cas().await;
                    // Once per tick rather than per change, because there may be many tasks to
                    // wake.
                    if std::mem::take(&mut listeners.has_unannounced_change) {
                        worker.config_changed.notify_waiters();
                        worker.in_flight.wake_all();
                    }
                    worker.log.flush();
                    worker.spans.flush();
                }
            }
        }
    }
}

/// Closes what has expired, and publishes the worker's statistics.
fn sweep(worker: &Worker, now: Instant) {
    if worker.routing().monitor_connections() {
        worker.in_flight.wake_all();
    }
    worker.routing().sweep(now);
    worker.filters.sweep();
    worker.files.sweep();
    worker.expire_parked(now);
    worker.flows.in_flight.publish(now);
    worker.sampler.tick();
}
