//! The `wasm` filter: one instance per worker, and a context in it for each request.

mod background;
mod body;
mod context;
mod headers;
mod instance;
mod worker;

use std::rc::Rc;
use std::sync::{Arc, Mutex, PoisonError};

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
        let started = (0..workers).map(|_| Vm::start(&plugin));
        let started = Mutex::new(started.collect::<Result<_, _>>()?);
        Ok(Self { plugin, started })
    }
}

impl FilterFactory for Factory {
    fn for_worker(self: Arc<Self>, worker: &WorkerContext) -> Rc<dyn Filter> {
        let vm = (self.started.lock().unwrap_or_else(PoisonError::into_inner)).pop();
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
