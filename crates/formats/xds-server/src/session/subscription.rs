//! One resource type of one client: what it wants, what it has, and what to send next.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::sync::Arc;
use std::time::{Duration, Instant};

use xds_resources::{Resource, ResourceType};

use super::entry::Entry;
use super::interest::{Interest, has_wildcard};
use super::view::View;
use crate::message::{Nack, Names, Protocol, Response, Resume, SessionError};

/// How long the next step waits for a client's reply. Envoy acknowledges a cluster only when it is
/// warm, and gives up on warming after 15 s.
pub(super) const ACK_TIMEOUT: Duration = Duration::from_secs(20);
/// How long a resource stays after its last use, for requests that were routed just before.
pub(super) const REMOVAL_DELAY: Duration = Duration::from_secs(5);
/// Responses of one type without a reply. If all of them time out, the stream ends.
pub(super) const IN_FLIGHT_MAX: usize = 8;

type Name = Arc<str>;

pub(super) struct Subscription {
    kind: ResourceType,
    protocol: Protocol,
    pub(super) interest: Interest,
    pub(super) entries: BTreeMap<Name, Entry>,
    /// Names to compare with the snapshot.
    dirty: BTreeSet<Name>,
    /// The dirty names that are sent even if they are unchanged.
    forced: BTreeSet<Name>,
    /// Resources that the client has, and the snapshot no longer does.
    stale: BTreeMap<Name, Stale>,
    /// The names in rejected responses. They are sent again with the next change.
    pub(super) rejected: BTreeSet<Name>,
    in_flight: VecDeque<InFlight>,
    /// A response is due even if it is empty.
    must_respond: bool,
    /// The client has asked for something new, so earlier responses do not delay the next.
    is_requested: bool,
    /// A rejected resource is gone, so the others of its response may be accepted now.
    should_retry: bool,
    /// A resource has become stale since the session last looked.
    pub(super) has_new_stale: bool,
    pub(super) has_responded: bool,
    pub(super) has_replied: bool,
    pub(super) nack: Option<Nack>,
}

#[derive(Default)]
struct Stale {
    unused_since: Option<Instant>,
    is_expired: bool,
}

struct InFlight {
    nonce: u64,
    revision: i64,
    deadline: Instant,
    names: Vec<Name>,
}

/// The content of a response by name. `None` removes a resource.
pub(super) type Changes = BTreeMap<Name, Option<Arc<Resource>>>;

impl Subscription {
    pub(super) fn new(kind: ResourceType, protocol: Protocol) -> Self {
        Self {
            kind,
            protocol,
            interest: Interest::new(kind),
            entries: BTreeMap::new(),
            dirty: BTreeSet::new(),
            forced: BTreeSet::new(),
            stale: BTreeMap::new(),
            rejected: BTreeSet::new(),
            in_flight: VecDeque::new(),
            must_respond: false,
            is_requested: false,
            should_retry: false,
            has_new_stale: false,
            has_responded: false,
            has_replied: false,
            nack: None,
        }
    }

    /// Whether a response lists all resources, and deletes those that it omits.
    pub(super) fn is_full_state(&self) -> bool {
        self.protocol == Protocol::StateOfTheWorld && has_wildcard(self.kind)
    }

    /// Applies the names of a request. Returns whether the subscriptions changed.
    pub(super) fn subscribe(&mut self, names: &Names, view: &View) -> Result<bool, SessionError> {
        let change = self.interest.update(names)?;
        for name in &change.removed {
            if !self.interest.covers(name) {
                self.forget(name);
            } else if self.protocol == Protocol::Delta {
                // The client cannot know whether the wildcard covers this name.
                self.force(name);
            }
        }
        for name in &change.added {
            self.force(name);
        }
        let mut has_grown = !change.added.is_empty();
        if change.is_wildcard_changed && self.interest.is_wildcard() {
            let all = view.target.resources().of_type(self.kind);
            self.dirty.extend(all.map(|it| it.name.clone()));
            (has_grown, self.must_respond) = (true, true);
        } else if change.is_wildcard_changed {
            let known = self.entries.keys().chain(&self.dirty);
            let unwanted = known.filter(|name| !self.interest.covers(name));
            for name in unwanted.cloned().collect::<Vec<_>>() {
                self.forget(&name);
            }
        }
        self.must_respond |= has_grown && self.is_full_state();
        self.is_requested |= has_grown;
        if self.interest.is_empty() {
            // Envoy does not acknowledge a response for a type that it no longer watches.
            self.in_flight.clear();
            (self.must_respond, self.nack) = (false, None);
        }
        Ok(has_grown || change.is_wildcard_changed || !change.removed.is_empty())
    }

    /// Records what the client has from an earlier stream, after its first request.
    pub(super) fn resume(&mut self, resume: &Resume, view: &View) {
        // A delta client lists its resources, except for the removed routes of draining listeners.
        if self.protocol == Protocol::StateOfTheWorld || self.kind == ResourceType::Route {
            for name in self.dirty.clone() {
                self.inherit(name);
            }
        }
        for (name, version) in &resume.versions {
            if self.interest.covers(name) {
                self.forced.remove(name.as_str());
                let current = view.get(self.kind, name);
                let entry = self.inherit(name.as_str().into());
                entry.accepted = current.filter(|it| Some(it.version) == *version);
            }
        }
    }

    /// Notes that the client may have a version of `name` from an earlier stream.
    pub(super) fn inherit(&mut self, name: Name) -> &mut Entry {
        self.dirty.insert(name.clone());
        let entry = self.entries.entry(name).or_default();
        entry.is_inherited = true;
        entry
    }

    /// Handles an ACK, or a NACK with its `error`. Returns whether `nonce` was in flight.
    pub(super) fn reply(&mut self, nonce: u64, error: Option<String>) -> bool {
        let Some(position) = self.in_flight.iter().position(|it| it.nonce == nonce) else {
            return false;
        };
        self.has_replied = true;
        let revision = self.in_flight[position].revision;
        // A state-of-the-world client may reply to several responses at once.
        for response in self.in_flight.drain(..=position).collect::<Vec<_>>() {
            for name in response.names {
                self.settle(name, response.nonce, error.is_none());
            }
        }
        match error {
            Some(message) if self.nack.as_ref().is_none_or(|it| it.message != message) => {
                self.nack = Some(Nack {
                    kind: self.kind,
                    revision,
                    message,
                });
            }
            None if self.rejected.is_empty() => self.nack = None,
            _ => {}
        }
        true
    }

    fn settle(&mut self, name: Name, nonce: u64, is_accepted: bool) {
        let entry = self.entries.get_mut(&name);
        let Some(entry) = entry.filter(|entry| entry.in_flight == Some(nonce)) else {
            return;
        };
        entry.in_flight = None;
        if !is_accepted {
            self.rejected.insert(name);
        } else if entry.is_removed {
            self.finish_removal(&name);
        } else {
            entry.accept();
            self.rejected.remove(&name);
        }
    }

    fn finish_removal(&mut self, name: &str) {
        self.unreject(name);
        // A draining listener uses its routes until it unsubscribes, whatever the server says.
        if self.kind != ResourceType::Route {
            self.entries.remove(name);
        }
    }

    fn forget(&mut self, name: &str) {
        self.entries.remove(name);
        self.dirty.remove(name);
        self.forced.remove(name);
        self.stale.remove(name);
        self.unreject(name);
    }

    fn unreject(&mut self, name: &str) {
        if self.rejected.remove(name) {
            self.should_retry = !self.rejected.is_empty();
            self.nack.take_if(|_| self.rejected.is_empty());
        }
    }

    /// Notes that `name` may have changed.
    pub(super) fn touch(&mut self, name: &Name) {
        if self.interest.covers(name) {
            self.dirty.insert(name.clone());
        }
    }

    /// Has `name` sent even if it is unchanged.
    pub(super) fn force(&mut self, name: &Name) {
        if self.interest.covers(name) {
            self.dirty.insert(name.clone());
            self.forced.insert(name.clone());
        }
    }

    pub(super) fn dirty(&self) -> impl Iterator<Item = &Name> {
        self.dirty.iter()
    }

    pub(super) fn has_work(&self) -> bool {
        self.must_respond || self.should_retry || !self.dirty.is_empty()
    }

    pub(super) fn is_idle(&self) -> bool {
        !self.has_work() && self.in_flight.is_empty()
    }

    /// When the wait for a reply to the last response ends.
    pub(super) fn reply_deadline(&self) -> Option<Instant> {
        self.in_flight.back().map(|response| response.deadline)
    }

    pub(super) fn awaits_reply(&self, now: Instant) -> bool {
        self.reply_deadline().is_some_and(|deadline| now < deadline)
    }

    /// Whether `name` is about to be sent on request, or its response has no reply yet.
    pub(super) fn is_outstanding(&self, name: &str) -> bool {
        let entry = self.entries.get(name);
        self.forced.contains(name) || entry.is_some_and(|entry| entry.in_flight.is_some())
    }

    /// Whether a response may be sent now. Changes wait for the reply to the previous response, so
    /// a slow client skips the states in between.
    pub(super) fn may_send(&self, now: Instant) -> Result<bool, SessionError> {
        let is_full = self.in_flight.len() >= IN_FLIGHT_MAX;
        match self.awaits_reply(now) {
            true => Ok(self.is_requested && !is_full),
            false if is_full => Err(SessionError::Unacknowledged(self.kind)),
            false => Ok(true),
        }
    }

    /// The resources that differ from those that were sent.
    pub(super) fn updates<'a>(&'a self, view: &'a View) -> impl Iterator<Item = Arc<Resource>> {
        let current = self.dirty().filter_map(|name| view.get(self.kind, name));
        current.filter(|resource| !self.was_sent(resource))
    }

    pub(super) fn was_sent(&self, resource: &Resource) -> bool {
        let entry = self.entries.get(&resource.name);
        entry.is_some_and(|entry| entry.was_sent(resource))
    }

    /// Takes the content of the next response, if one is due. The `withheld` names stay dirty.
    pub(super) fn take_changes(
        &mut self,
        view: &View,
        withheld: BTreeSet<Name>,
    ) -> Option<Changes> {
        let mut changes = Changes::new();
        for name in std::mem::take(&mut self.dirty) {
            if !withheld.contains(&name) {
                self.compare(name, view, &mut changes);
            }
        }
        self.dirty = withheld;
        self.is_requested = false;
        if std::mem::take(&mut self.should_retry) || self.must_respond || !changes.is_empty() {
            for name in &self.rejected {
                if let Some(entry) = self.entries.get(name)
                    && (entry.is_removed || !self.stale.contains_key(name) || self.is_full_state())
                {
                    let again = changes.entry(name.clone());
                    again.or_insert_with(|| entry.sent().cloned());
                }
            }
        }
        (std::mem::take(&mut self.must_respond) || !changes.is_empty()).then_some(changes)
    }

    fn compare(&mut self, name: Name, view: &View, changes: &mut Changes) {
        let is_forced = self.forced.remove(&name);
        if let Some(resource) = view.get(self.kind, &name) {
            self.stale.remove(&name);
            if is_forced || !self.was_sent(&resource) {
                changes.insert(name, Some(resource));
            }
            return;
        }
        let entry = self.entries.get(&name).filter(|entry| !entry.is_removed);
        let is_expired = self.stale.get(&name).is_some_and(|it| it.is_expired);
        // A listener goes at once, because its successor may need its address.
        if entry.is_some() && (is_expired || self.kind == ResourceType::Listener) {
            return self.remove(name, changes);
        }
        let last = self.last_version(&name, entry, view);
        if entry.is_none() && last.is_none() {
            if is_forced && self.protocol == Protocol::Delta {
                changes.insert(name, None);
            }
            return;
        }
        self.has_new_stale |= !self.is_stale(&name);
        self.stale.entry(name.clone()).or_default();
        if let Some(last) = last.filter(|last| is_forced || !self.was_sent(last)) {
            changes.insert(name, Some(last));
        }
    }

    /// The version that a client should keep of a resource that the snapshot no longer has.
    fn last_version(
        &self,
        name: &str,
        entry: Option<&Entry>,
        view: &View,
    ) -> Option<Arc<Resource>> {
        let Some(entry) = entry else {
            // The endpoints of a cluster that only the latest snapshot removes.
            return view.target.get(self.kind, name);
        };
        let rejected = self.rejected.contains(name);
        let known = (entry.accepted.as_ref().filter(|_| rejected)).or_else(|| entry.sent());
        match (known, self.protocol) {
            (None, Protocol::StateOfTheWorld) => view.retired(self.kind, name),
            _ => known.cloned(),
        }
    }

    fn remove(&mut self, name: Name, changes: &mut Changes) {
        self.stale.remove(&name);
        if self.protocol == Protocol::Delta || self.is_full_state() {
            changes.insert(name, None);
        } else if let Some(entry) = self.entries.get_mut(&name) {
            // The state-of-the-world protocol has no way to announce this removal.
            entry.is_removed = true;
            self.finish_removal(&name);
        }
    }

    /// Records `changes` as sent, and builds their response.
    pub(super) fn send(
        &mut self,
        changes: Changes,
        nonce: u64,
        revision: i64,
        now: Instant,
    ) -> Response {
        self.has_responded = true;
        self.in_flight.push_back(InFlight {
            nonce,
            revision,
            deadline: now + ACK_TIMEOUT,
            names: changes.keys().cloned().collect(),
        });
        let (mut resources, mut removed) = (Vec::new(), Vec::new());
        for (name, change) in changes {
            if let Some(resource) = change {
                resources.push(resource.clone());
                self.entries.entry(name).or_default().send(resource, nonce);
                continue;
            }
            if let Some(entry) = self.entries.get_mut(&name) {
                (entry.is_removed, entry.in_flight) = (true, Some(nonce));
                // Even after a NACK, no route may count on this cluster any more.
                (entry.accepted).take_if(|_| self.kind == ResourceType::Cluster);
            }
            if self.protocol == Protocol::Delta {
                removed.push(name);
            }
        }
        if self.is_full_state() {
            let all = self.entries.values().filter_map(Entry::sent);
            resources = all.cloned().collect();
        }
        Response {
            kind: self.kind,
            nonce,
            revision,
            resources,
            removed,
        }
    }

    pub(super) fn stale(&self) -> impl Iterator<Item = &Name> {
        self.stale.keys()
    }

    pub(super) fn is_stale(&self, name: &str) -> bool {
        self.stale.contains_key(name)
    }

    /// Schedules the removal of the stale resources that are not `used`. Returns when the next one
    /// is due; a time that is not after `now` means that there are removals to send.
    ///
    /// The `unusable` ones are due at once: they serve nothing, and cause further NACKs.
    pub(super) fn expire(
        &mut self,
        used: &BTreeSet<Name>,
        unusable: &BTreeSet<Name>,
        now: Instant,
    ) -> Option<Instant> {
        let mut next: Option<Instant> = None;
        for (name, stale) in self.stale.iter_mut().filter(|(_, it)| !it.is_expired) {
            let unused_since = stale.unused_since.unwrap_or(now);
            stale.unused_since = (!used.contains(name)).then_some(unused_since);
            let due = match stale.unused_since {
                _ if self.kind == ResourceType::Cluster && unusable.contains(name) => now,
                Some(since) => since + REMOVAL_DELAY,
                None => continue,
            };
            if due <= now {
                stale.is_expired = true;
                self.dirty.insert(name.clone());
            }
            next = Some(next.map_or(due, |next| next.min(due)));
        }
        next
    }
}
