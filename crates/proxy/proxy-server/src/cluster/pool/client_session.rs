//! Upstream connections that belong to one client connection.
//!
//! NTLM and Negotiate authenticate a connection rather than a request, so such a connection must
//! never carry another client's request. This file owns the identity of a client connection and the
//! endpoints that it is pinned to. The connections themselves stay in the endpoints' pools.

use std::cell::{OnceCell, RefCell};
use std::rc::{Rc, Weak};

use crate::cluster::pool::Endpoint;

/// A session remembers this many endpoints. Beyond that the oldest is forgotten and the client has
/// to authenticate there again; its connections stay private until they are closed.
const PINS_MAX: usize = 32;

/// One client connection, as upstream pools know it. An address would not do: ports are reused, and
/// a PROXY header can claim any. Allocates nothing until it is pinned.
#[derive(Debug, Default)]
pub(crate) struct ClientSession(OnceCell<Rc<Pins>>);

/// The endpoints at which a client has private connections, the most recent last.
#[derive(Debug, Default)]
struct Pins(RefCell<Vec<Weak<Endpoint>>>);

/// The session that a private connection belongs to.
#[derive(Debug, Clone)]
pub(crate) struct Owner(Weak<Pins>);

impl ClientSession {
    /// Makes this client's connections to `endpoint` private from now on.
    pub(crate) fn pin(&self, endpoint: &Rc<Endpoint>) {
        let mut pins = self.pins().0.borrow_mut();
        pins.retain(|pin| pin.strong_count() > 0 && pin.as_ptr() != Rc::as_ptr(endpoint));
        if pins.len() == PINS_MAX {
            pins.remove(0);
        }
        pins.push(Rc::downgrade(endpoint));
    }

    /// Whether it is pinned to any endpoint.
    pub(crate) fn has_pins(&self) -> bool {
        self.0.get().is_some_and(|pins| !pins.0.borrow().is_empty())
    }

    /// The owner of this client's connections to `endpoint`; `None` if it uses shared ones.
    pub(crate) fn owner_at(&self, endpoint: &Rc<Endpoint>) -> Option<Owner> {
        let pins = self.0.get()?;
        let is_same = |pin: &Weak<Endpoint>| pin.as_ptr() == Rc::as_ptr(endpoint);
        let is_pinned = pins.0.borrow().iter().any(is_same);
        is_pinned.then(|| Owner(Rc::downgrade(pins)))
    }

    /// Returns the first result of `find` over the pinned endpoints, most recent first.
    pub(crate) fn find_pinned<T>(
        &self,
        find: impl FnMut(&Weak<Endpoint>) -> Option<T>,
    ) -> Option<T> {
        self.0.get()?.0.borrow().iter().rev().find_map(find)
    }

    fn pins(&self) -> &Rc<Pins> {
        self.0.get_or_init(Rc::default)
    }
}

impl Drop for Pins {
    fn drop(&mut self) {
        for endpoint in self.0.get_mut().iter().filter_map(Weak::upgrade) {
            endpoint.close_orphans();
        }
    }
}

impl Owner {
    /// Whether the client has disconnected, which makes the connection useless.
    pub(crate) fn is_gone(&self) -> bool {
        self.0.strong_count() == 0
    }
}

/// A weak reference keeps its allocation, so no later session can get the same address.
impl PartialEq for Owner {
    fn eq(&self, other: &Self) -> bool {
        self.0.ptr_eq(&other.0)
    }
}

impl Eq for Owner {}
