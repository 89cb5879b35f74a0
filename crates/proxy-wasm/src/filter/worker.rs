//! Chooses the instance for a new request, and replaces one that keeps failing.
//!
//! Undoing a callback does not help if the cause is in the plugin's state, such as a memory leak.
//! New requests then go to a new instance, while those in flight finish in the old one.

use std::cell::RefCell;
use std::rc::{Rc, Weak};
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use proxy_filters::WorkerContext;
use tokio::sync::Mutex;
use tokio::time::Instant;

use super::instance::Instance;
use crate::plugin::Plugin;
use crate::vm::Vm;

/// The least time between two restarts.
const RESTART_INTERVAL: Duration = Duration::from_secs(1);
/// The most replaced instances that may still have requests.
const REPLACED_MAX: usize = 4;

/// One filter on one worker.
pub(super) struct Worker {
    pub(super) plugin: Arc<Plugin>,
    pub(super) context: WorkerContext,
    current: RefCell<Option<Rc<Instance>>>,
    /// Locked during a restart.
    restarts: Mutex<Restarts>,
}

#[derive(Default)]
struct Restarts {
    last: Option<Instant>,
    replaced: Vec<Weak<Instance>>,
}

impl Worker {
    /// Without `vm`, the first request starts an instance.
    pub(super) fn new(plugin: Arc<Plugin>, context: WorkerContext, vm: Option<Vm>) -> Self {
        Self {
            plugin,
            current: RefCell::new(vm.map(|vm| Instance::spawn(vm, &context))),
            context,
            restarts: Mutex::default(),
        }
    }

    /// The current instance, unless it should be replaced.
    pub(super) fn healthy_instance(&self) -> Option<Rc<Instance>> {
        let current = self.current.borrow().clone();
        current.filter(|instance| !instance.vm().needs_restart())
    }

    /// Replaces the instance if the limits allow it, and returns the current one. An instance that
    /// cannot be replaced stays in use, since it may well serve other requests.
    pub(super) async fn restart(&self) -> Option<Rc<Instance>> {
        let mut restarts = self.restarts.lock().await;
        restarts.replaced.retain(|it| it.strong_count() > 0);
        if self.healthy_instance().is_none()
            && restarts.replaced.len() < REPLACED_MAX
            && (restarts.last).is_none_or(|last| last.elapsed() >= RESTART_INTERVAL)
        {
            // Also set now, in case this request is canceled.
            restarts.last = Some(Instant::now());
            if let Some(vm) = self.start().await {
                let replaced = self
                    .current
                    .replace(Some(Instance::spawn(vm, &self.context)));
                restarts
                    .replaced
                    .extend(replaced.as_ref().map(Rc::downgrade));
                self.plugin.metrics.restarts.fetch_add(1, Ordering::Relaxed);
            }
            restarts.last = Some(Instant::now());
        }
        self.current.borrow().clone()
    }

    async fn start(&self) -> Option<Vm> {
        let plugin = self.plugin.clone();
        let started = tokio::task::spawn_blocking(move || Vm::start(&plugin));
        let started = started.await.ok()?;
        if let Some(names) = &self.plugin.names {
            let (plugin, filter) = (&names.plugin, &names.filter);
            match &started {
                Ok(_) => tracing::warn!(%plugin, %filter, "restarted a plugin that kept failing"),
                Err(error) => tracing::error!(%plugin, %filter, %error, "cannot restart a plugin"),
            }
        }
        started.ok()
    }
}
