//! An instance that runs on a worker.

use std::cell::{RefCell, RefMut};
use std::rc::Rc;

use proxy_filters::WorkerContext;

use super::background;
use crate::state::Phase;
use crate::vm::Vm;

/// Held by the worker and by each request in the instance. Dropping it ends the root context.
pub(super) struct Instance {
    vm: Rc<RefCell<Vm>>,
    pub(super) worker: usize,
}

impl Instance {
    pub(super) fn spawn(vm: Vm, worker: &WorkerContext) -> Rc<Self> {
        let vm = Rc::new(RefCell::new(vm));
        tokio::task::spawn_local(background::run(vm.clone(), worker.clusters.clone()));
        Rc::new(Self {
            vm,
            worker: worker.index,
        })
    }

    /// Host functions never call back into the proxy, so this is never borrowed twice.
    pub(super) fn vm(&self) -> RefMut<'_, Vm> {
        self.vm.borrow_mut()
    }
}

impl Drop for Instance {
    fn drop(&mut self) {
        let mut vm = self.vm();
        vm.state().phase = Phase::Unused;
        vm.state().mailbox.wake.notify_one();
    }
}
