//! Watches a worker's upstream connections for a machine that has fallen silent.
//!
//! On each tick it samples a few connections of each endpoint. It examines them all only while the
//! endpoint is a suspect, so requests to a healthy one pay nothing.

use std::cell::{Cell, RefCell};
use std::collections::HashMap;
use std::net::SocketAddr;
use std::rc::{Rc, Weak};
use std::sync::Arc;

use proxy_balance::EndpointGroups;
use tokio::time::Instant;

use super::Upstream;
use crate::cluster::contact::Contact;
use crate::cluster::pool::Endpoint;
use crate::cluster::reachability::{Reach, Reachability};

/// How many connections of an endpoint with requests in flight are sampled on each tick, in turn.
const SAMPLES_PER_TICK: usize = 4;
/// An endpoint without requests has one connection sampled every this many ticks.
const IDLE_TICKS: usize = 4;
/// A connection that stays stalled renews the suspicion every this many ticks.
const SUSPICION_TICKS: usize = 20;
/// A longer search for another endpoint, in ticks, means that all were silent.
const SEARCH_TICKS: u32 = 7;
/// Machines return from a shared outage one by one, so the others get this many ticks after the first.
const GRACE_TICKS: u32 = 30;
/// How many other endpoints are dialled at once, to find one that works.
const ALTERNATIVES_MAX: usize = 3;

/// One worker's upstream connections, by the address in memory of their endpoint.
#[derive(Debug, Default)]
pub(crate) struct ConnectionMonitor {
    endpoints: RefCell<HashMap<usize, Watched>>,
    ticks: Cell<usize>,
}

/// An endpoint that has connections. They may outlive its place in the cluster.
#[derive(Debug)]
struct Watched {
    endpoint: Weak<Endpoint>,
    cluster: Arc<str>,
    address: SocketAddr,
    reachability: Reachability,
    contacts: Vec<Weak<Contact>>,
    was_doubted: bool,
    /// The number of ticks for which some connection has been stalled.
    stalled_ticks: usize,
    /// The number of ticks for which connections have timed out without another endpoint, and with one.
    ticks_without_alternative: u32,
    ticks_with_alternative: u32,
}

impl ConnectionMonitor {
    /// Examines the connections. `current` returns a cluster's latest upstream. Returns whether a
    /// request waits on a silent connection, and so must be woken.
    pub(crate) fn tick(&self, current: impl Fn(&str) -> Option<Rc<Upstream>>) -> bool {
        self.ticks.update(|ticks| ticks.wrapping_add(1));
        let (mut contacts, mut has_overdue) = (Vec::new(), false);
        self.endpoints.borrow_mut().retain(|_, watched| {
            watched
                .contacts
                .retain(|contact| contact.strong_count() > 0);
            let endpoint = watched.endpoint.upgrade();
            let Some(endpoint) = endpoint.filter(|_| !watched.contacts.is_empty()) else {
                return false;
            };
            contacts.extend(watched.contacts.iter().filter_map(Weak::upgrade));
            let reach = watched.reachability.reach(watched.address);
            watched.sample(&endpoint, &contacts, reach, self.ticks.get());
            watched.react_to_stalls(&endpoint, &contacts);
            match reach {
                Some(Reach::Unreachable) => watched.evacuate(&endpoint, &contacts, &current),
                Some(Reach::NotAccepting) => endpoint.backoff.extend(),
                Some(Reach::Suspected) => watched.find_alternative(&endpoint, &contacts, &current),
                _ => {}
            }
            let is_overdue =
                |contact: &Rc<Contact>| contact.is_awaited() && contact.silence().is_some();
            has_overdue |= contacts.iter().any(is_overdue);
            contacts.clear();
            true
        });
        has_overdue
    }
}

impl Watched {
    fn sample(
        &mut self,
        endpoint: &Endpoint,
        contacts: &[Rc<Contact>],
        reach: Option<Reach>,
        tick: usize,
    ) {
        let is_suspect = reach.is_some_and(Reach::is_suspect);
        let is_doubted = is_suspect || self.reachability.has_unreachable_port(self.address);
        // One probe on every connection also finds those that a quick reboot has ended.
        let probes_all = is_doubted && !std::mem::replace(&mut self.was_doubted, is_doubted);
        self.was_doubted = is_doubted;
        let (first, count) = if endpoint.active() > 0 {
            (tick.wrapping_mul(SAMPLES_PER_TICK), SAMPLES_PER_TICK)
        } else {
            (
                tick / IDLE_TICKS,
                usize::from(tick.is_multiple_of(IDLE_TICKS)),
            )
        };
        // One awaited connection stands for all: a silent machine is silent on each.
        let sentinel = contacts.iter().position(|contact| contact.is_awaited());
        let mut least_quiet = None;
        for (index, contact) in contacts.iter().enumerate() {
            let needs_proof = probes_all
                || sentinel == Some(index)
                || (is_suspect && (contact.is_awaited() || index < SAMPLES_PER_TICK));
            let has_turn =
                (index + contacts.len() - first % contacts.len()) % contacts.len() < count;
            if (needs_proof || has_turn || is_suspect || contact.is_unsettled())
                && let Some(quiet) = contact.examine(needs_proof, reach)
            {
                least_quiet = Some(quiet.min(least_quiet.unwrap_or(quiet)));
            }
        }
        if is_suspect {
            self.reachability.note_used(self.address);
            if let Some(heard) = least_quiet.and_then(|quiet| Instant::now().checked_sub(quiet)) {
                self.reachability.note_heard(self.address, heard);
            }
        }
    }

    fn react_to_stalls(&mut self, endpoint: &Endpoint, contacts: &[Rc<Contact>]) {
        if !contacts.iter().any(|contact| contact.is_stalled()) {
            self.stalled_ticks = 0;
            (self.ticks_without_alternative, self.ticks_with_alternative) = (0, 0);
            return;
        }
        if self.stalled_ticks.is_multiple_of(SUSPICION_TICKS) {
            self.reachability.suspect(self.address);
        }
        self.stalled_ticks += 1;
        endpoint.note_stall();
        endpoint.close_stalled();
    }

    /// Dials other endpoints beside the suspect, so that its requests can leave as soon as that dial fails.
    fn find_alternative(
        &self,
        endpoint: &Rc<Endpoint>,
        contacts: &[Rc<Contact>],
        current: impl Fn(&str) -> Option<Rc<Upstream>>,
    ) {
        if contacts.iter().any(|it| it.is_awaited() && it.is_stalled())
            && let Some(upstream) = current(&self.cluster)
        {
            upstream.has_alternative(EndpointGroups::ALL, endpoint);
        }
    }

    /// Closes an unreachable endpoint's idle connections, and ends the others once their clients would
    /// be better off elsewhere.
    fn evacuate(
        &mut self,
        endpoint: &Rc<Endpoint>,
        contacts: &[Rc<Contact>],
        current: impl Fn(&str) -> Option<Rc<Upstream>>,
    ) {
        endpoint.clear();
        let mut timed_out = contacts
            .iter()
            .filter(|contact| contact.has_timed_out())
            .peekable();
        // An unreachable endpoint stays eligible only if its cluster or subset has no other.
        let is_replaced = !endpoint.is_eligible() || endpoint.retired_since().is_some();
        if timed_out.peek().is_none() {
            return;
        }
        let upstream = current(&self.cluster).filter(|_| is_replaced);
        if !upstream.is_some_and(|upstream| upstream.has_alternative(EndpointGroups::ALL, endpoint))
        {
            self.ticks_without_alternative += 1;
            return;
        }
        self.ticks_with_alternative += 1;
        if self.ticks_without_alternative <= SEARCH_TICKS
            || self.ticks_with_alternative > GRACE_TICKS
        {
            timed_out.for_each(|contact| contact.abort());
        }
    }
}

impl Upstream {
    /// Has the monitor watch a new connection to `endpoint`, which was dialled at `address`.
    pub(super) fn watch(
        &self,
        endpoint: &Rc<Endpoint>,
        address: SocketAddr,
        contact: &Rc<Contact>,
    ) {
        let mut endpoints = self.monitor.endpoints.borrow_mut();
        let watched = endpoints.entry(Rc::as_ptr(endpoint).addr());
        let watched = watched.or_insert_with(|| Watched {
            endpoint: Rc::downgrade(endpoint),
            cluster: self.cluster.key.clone(),
            address,
            reachability: self.reachability().clone(),
            contacts: Vec::new(),
            was_doubted: false,
            stalled_ticks: 0,
            ticks_without_alternative: 0,
            ticks_with_alternative: 0,
        });
        watched.contacts.push(Rc::downgrade(contact));
    }

    /// Whether another eligible endpoint of `group` is proven to accept connections. If that is unknown, it
    /// starts to find out: this node may be the one that is cut off.
    pub(crate) fn has_alternative(&self, group: usize, silent: &Rc<Endpoint>) -> bool {
        let groups = self.groups.borrow();
        let eligible = groups
            .group(group)
            .into_iter()
            .flat_map(|group| group.indices());
        let others = eligible.filter(|index| {
            !Rc::ptr_eq(&self.endpoints[*index], silent)
                && !matches!(
                    self.reach(*index),
                    Some(Reach::Unreachable | Reach::Refusing)
                )
        });
        others.take(ALTERNATIVES_MAX).any(|index| {
            self.remote_address(index)
                .is_none_or(|address| self.reachability().confirm(address))
        })
    }

    /// Whether the endpoint at this index is under suspicion, or has been found unreachable.
    pub(crate) fn is_suspect(&self, endpoint: usize) -> bool {
        self.reach(endpoint).is_some_and(Reach::is_suspect)
    }

    /// Whether the endpoint at this index neither responds to dials nor acknowledges anything.
    pub(crate) fn is_unreachable(&self, endpoint: usize) -> bool {
        self.reach(endpoint) == Some(Reach::Unreachable)
    }

    /// Has the endpoint dialled after a call has timed out, unless a recent dial has reached it. A
    /// short timeout ends a call long before its connection shows any silence.
    pub(crate) fn doubt(&self, endpoint: usize) {
        if let Some(address) = self.remote_address(endpoint) {
            self.reachability().confirm(address);
            self.endpoints[endpoint].is_doubted.set(true);
        }
    }

    /// Whether the endpoint has yet to respond to a dial after [`Self::doubt`].
    pub(crate) fn is_doubted(&self, endpoint: usize) -> bool {
        let is_doubted = &self.endpoints[endpoint].is_doubted;
        is_doubted.update(|it| it && self.is_suspect(endpoint));
        is_doubted.get()
    }

    pub(super) fn reach(&self, endpoint: usize) -> Option<Reach> {
        self.reachability().reach(self.remote_address(endpoint)?)
    }

    pub(super) fn remote_address(&self, endpoint: usize) -> Option<SocketAddr> {
        self.shared
            .dialer
            .remote_address(&self.cluster.endpoints[endpoint])
    }

    pub(super) fn reachability(&self) -> &Reachability {
        self.shared.dialer.reachability()
    }
}
