//! Chooses the instance for a new request, and starts another if none can take it.
//!
//! Undoing a callback does not help if the cause is in the plugin's state, such as a memory leak.
//! New requests then go to a new instance, while those in flight finish in the old one. They also go
//! to another instance while one is stalled in a long callback.

use std::cell::RefCell;
use std::rc::{Rc, Weak};
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use proxy_filters::WorkerContext;
use tokio::sync::{Mutex, Notify};
use tokio::time::{Instant, timeout};

use super::instance::Instance;
use crate::plugin::Plugin;
use crate::vm::Vm;

/// The least time after a restart or a failed start.
const RESTART_INTERVAL: Duration = Duration::from_secs(1);
/// The most instances that take new requests.
const INSTANCES_MAX: usize = 4;
/// The most replaced instances that may still have requests.
const REPLACED_MAX: usize = 4;
/// How long a request waits for an idle instance before it joins one that is making progress.
const IDLE_WAIT: Duration = Duration::from_millis(20);

/// One filter on one worker.
pub(super) struct Worker {
    pub(super) plugin: Arc<Plugin>,
    pub(super) context: WorkerContext,
    pool: RefCell<Pool>,
    /// Keeps the requests that wait for an instance in order.
    waiting: Mutex<()>,
    /// Notified when an instance becomes idle, or a start ends.
    available: Rc<Notify>,
}

#[derive(Default)]
struct Pool {
    /// In order of preference.
    instances: Vec<Rc<Instance>>,
    replaced: Vec<Weak<Instance>>,
    is_starting: bool,
    last_restart: Option<Instant>,
}

impl Worker {
    /// Without `vm`, the first request starts an instance.
    pub(super) fn new(plugin: Arc<Plugin>, context: WorkerContext, vm: Option<Vm>) -> Self {
        let worker = Self {
            plugin,
            context,
            pool: RefCell::default(),
            waiting: Mutex::default(),
            available: Rc::default(),
        };
        worker.add(vm);
        worker
    }

    /// The preferred instance, if it can take a request at once.
    pub(super) fn idle_instance(&self) -> Option<Rc<Instance>> {
        let first = self.pool.borrow().instances.first().cloned()?;
        let is_usable = first.is_healthy() && first.scheduler().is_idle();
        (is_usable && self.waiting.try_lock().is_ok()).then_some(first)
    }

    /// A request waits outside the instances, because it cannot leave one that turns out to loop.
    /// Returns `None` if the plugin does not start.
    pub(super) async fn wait_for_instance(self: &Rc<Self>) -> Option<Rc<Instance>> {
        let since = Instant::now().into_std();
        let _first_in_line = self.waiting.lock().await;
        loop {
            let candidates = self.candidates()?;
            if let Some(idle) = candidates.iter().find(|it| it.scheduler().is_idle()) {
                return Some(idle.clone());
            }
            if !self.pool.borrow().is_starting {
                for instance in &candidates {
                    instance.scheduler().note_waiting_request(since);
                }
            }
            let jobs_ended = |instance: &Rc<Instance>| instance.scheduler().jobs_ended;
            let before: Vec<_> = candidates.iter().map(jobs_ended).collect();
            if timeout(IDLE_WAIT, self.available.notified()).await.is_ok() {
                continue;
            }
            // Streams can keep an instance busy for good.
            for (instance, before) in candidates.into_iter().zip(before) {
                if jobs_ended(&instance) > before && instance.is_healthy() {
                    return Some(instance);
                }
            }
        }
    }

    /// The instances that may take a request; `None` if there are none to wait for. Starts another if
    /// one is needed. One that cannot be replaced stays in use, since it may well serve other requests.
    fn candidates(self: &Rc<Self>) -> Option<Vec<Rc<Instance>>> {
        let mut pool = self.pool.borrow_mut();
        let has_healthy = pool.instances.iter().any(|it| it.is_healthy());
        if has_healthy {
            self.retire_unhealthy(&mut pool);
        }
        let is_stalled = pool.instances.iter().all(|it| it.scheduler().is_stalled());
        if (is_stalled || !has_healthy) && pool.may_start() {
            pool.is_starting = true;
            // In a task of its own, because a start can outlast the request.
            tokio::task::spawn_local(self.clone().start(!has_healthy));
        }
        match pool.is_starting && !has_healthy {
            true => Some(Vec::new()),
            false => Some(pool.instances.clone()).filter(|all| !all.is_empty()),
        }
    }

    async fn start(self: Rc<Self>, is_restart: bool) {
        let plugin = self.plugin.clone();
        let started = tokio::task::spawn_blocking(move || Vm::start(&plugin)).await;
        if let (Some(names), Ok(started)) = (&self.plugin.names, &started) {
            let (plugin, filter) = (&names.plugin, &names.filter);
            match started {
                Ok(_) if is_restart => {
                    tracing::warn!(%plugin, %filter, "restarted a plugin that kept failing")
                }
                Ok(_) => tracing::info!(%plugin, %filter, "added an instance of a busy plugin"),
                Err(error) => tracing::error!(%plugin, %filter, %error, "cannot restart a plugin"),
            }
        }
        let vm = started.ok().and_then(Result::ok);
        if is_restart || vm.is_none() {
            self.pool.borrow_mut().last_restart = Some(Instant::now());
        }
        self.add(vm);
        self.pool.borrow_mut().is_starting = false;
        self.available.notify_waiters();
    }

    fn add(&self, vm: Option<Vm>) {
        let instance = vm.map(|vm| Instance::spawn(vm, &self.context, self.available.clone()));
        let mut pool = self.pool.borrow_mut();
        if let Some(instance) = instance {
            self.retire_unhealthy(&mut pool);
            pool.instances.push(instance);
        }
    }

    fn retire_unhealthy(&self, pool: &mut Pool) {
        for instance in pool.instances.extract_if(.., |it| !it.is_healthy()) {
            pool.replaced.push(Rc::downgrade(&instance));
            self.plugin.metrics.restarts.fetch_add(1, Ordering::Relaxed);
        }
    }
}

impl Pool {
    fn may_start(&mut self) -> bool {
        self.replaced.retain(|it| it.strong_count() > 0);
        !self.is_starting
            && self.instances.iter().filter(|it| it.is_healthy()).count() < INSTANCES_MAX
            && self.replaced.len() < REPLACED_MAX
            && (self.last_restart).is_none_or(|last| last.elapsed() >= RESTART_INTERVAL)
    }
}
