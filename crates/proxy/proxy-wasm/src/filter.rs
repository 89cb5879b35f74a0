//! The `wasm` filter: instances on each worker, and a context in one of them for each request.

mod background;
mod body;
mod context;
mod headers;
mod instance;
mod job;
mod scheduler;
mod worker;

use std::rc::Rc;
use std::sync::Arc;
use std::thread;

use parking_lot::Mutex;
use proxy_filters::{Filter, FilterFactory, MetricSink, WorkerContext};

use self::headers::RequestFilter;
use self::worker::Worker;
use crate::error::LoadError;
use crate::plugin::Plugin;
use crate::vm::Vm;

/// The node-wide state of one filter.
pub(crate) struct Factory {
    plugin: Arc<Plugin>,
    /// An instance for each worker that has not taken one yet.
    started: Mutex<Vec<Vm>>,
}

impl Factory {
    /// Starts the instances of all workers here, because a start would stall a worker's traffic.
    pub(crate) fn start(plugin: Arc<Plugin>, workers: usize) -> Result<Self, LoadError> {
        // In parallel, since one start can take many seconds.
        let started = thread::scope(|scope| {
            let spawn = |_| thread::Builder::new().spawn_scoped(scope, || Vm::start(&plugin));
            let threads: Vec<_> = (0..workers).map(spawn).collect();
            let started = threads.into_iter().map(|thread| match thread {
                Ok(thread) => thread
                    .join()
                    .unwrap_or_else(|panic| std::panic::resume_unwind(panic)),
                Err(_) => Vm::start(&plugin),
            });
            started.collect::<Result<_, _>>().map(Mutex::new)
        })?;
        Ok(Self { plugin, started })
    }
}

impl FilterFactory for Factory {
    fn for_worker(self: Arc<Self>, worker: &WorkerContext) -> Rc<dyn Filter> {
        let vm = (self.started.lock()).pop();
        let worker = Worker::new(self.plugin.clone(), worker.clone(), vm);
        Rc::new(WorkerFilter(Rc::new(worker)))
    }

    fn metrics(&self, sink: &mut dyn MetricSink) {
        self.plugin.metrics.report(sink);
    }
}

struct WorkerFilter(Rc<Worker>);

impl Filter for WorkerFilter {
    fn for_request(&self) -> Option<Rc<dyn Filter>> {
        Some(Rc::new(RequestFilter::new(self.0.clone())))
    }
}
