//! An instance that runs on a worker.

use std::cell::{RefCell, RefMut};
use std::rc::Rc;

use proxy_filters::WorkerContext;
use tokio::sync::Notify;

use super::background;
use super::scheduler::Scheduler;
use crate::state::Phase;
use crate::vm::Vm;

/// Held by the worker and by each request in the instance. Dropping it ends the root context.
pub(super) struct Instance(Rc<RefCell<Scheduler>>);

impl Instance {
    /// It notifies `available` whenever it has cleared a backlog.
    pub(super) fn spawn(vm: Vm, worker: &WorkerContext, available: Rc<Notify>) -> Rc<Self> {
        let scheduler = Rc::new(RefCell::new(Scheduler::new(vm, worker.index, available)));
        tokio::task::spawn_local(background::run(scheduler.clone(), worker.clusters.clone()));
        Rc::new(Self(scheduler))
    }

    /// Host functions never call back into the proxy, so this is never borrowed twice.
    pub(super) fn scheduler(&self) -> RefMut<'_, Scheduler> {
        self.0.borrow_mut()
    }

    pub(super) fn vm(&self) -> RefMut<'_, Vm> {
        RefMut::map(self.scheduler(), |scheduler| &mut scheduler.vm)
    }

    pub(super) fn is_healthy(&self) -> bool {
        !self.vm().needs_restart()
    }
}

impl Drop for Instance {
    fn drop(&mut self) {
        let mut vm = self.vm();
        vm.state().phase = Phase::Unused;
        vm.state().mailbox.wake.notify_one();
    }
}
