//! How the handles of a connection share its state: without locks on one thread, or with a mutex.

use std::cell::RefCell;
use std::fmt::Debug;
use std::ops::DerefMut;
use std::rc::Rc;
use std::sync::Arc;

use parking_lot::Mutex;

use crate::state::State;

/// A reference to the state of a connection: [`OneThread`] or [`AnyThread`].
pub trait Sharing: Clone + Debug {
    #[doc(hidden)]
    fn state(&self) -> impl DerefMut<Target = State>;
}

/// For handles that stay on the thread that created them.
#[derive(Debug, Clone)]
pub struct OneThread(Rc<RefCell<State>>);

/// For handles that are `Send`.
#[derive(Debug, Clone)]
pub struct AnyThread(Arc<Mutex<State>>);

impl OneThread {
    pub(crate) fn new(state: State) -> Self {
        Self(Rc::new(RefCell::new(state)))
    }
}

impl AnyThread {
    pub(crate) fn new(state: State) -> Self {
        Self(Arc::new(Mutex::new(state)))
    }
}

impl Sharing for OneThread {
    #[inline]
    fn state(&self) -> impl DerefMut<Target = State> {
        self.0.borrow_mut()
    }
}

impl Sharing for AnyThread {
    #[inline]
    fn state(&self) -> impl DerefMut<Target = State> {
        self.0.lock()
    }
}
