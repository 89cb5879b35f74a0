//! The state machine of one ADS stream. It does no I/O, and takes the time as an argument.
//!
//! A client moves to a new snapshot in make-before-break order:
//!
//! 1. New and changed clusters, beside the old ones; then their endpoints and secrets. These do not
//!    wait for each other, because Envoy acknowledges a cluster only after it has both.
//! 2. Listeners, once the client has replied to all of that.
//! 3. Routes, once it has replied to the listeners.
//! 4. Removals, of what none of the client's resources has referred to for a while.
//!
//! A listener or route that needs a cluster which the client has rejected is withheld, so that its
//! previous version keeps serving.

mod dependencies;
mod entry;
mod inheritance;
mod interest;
mod subscription;
mod view;

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::{Duration, Instant};

use xds_resources::ResourceType::{Cluster, Endpoints, Listener, Route, Secret};
use xds_resources::{Reference, ResourceType, Resources};

use self::dependencies::{NameSet, Subscriptions, needs_any};
use self::subscription::{ACK_TIMEOUT, Changes, Subscription};
use self::view::View;
use crate::message::{Nack, Protocol, Request, Response, Resume, SessionError};
use crate::snapshot::Snapshot;

/// How long a client has to subscribe to what it needs: after it has acknowledged the resource that
/// refers to it, or after it has reconnected.
const SUBSCRIBE_TIMEOUT: Duration = Duration::from_secs(1);

pub(crate) struct Session {
    protocol: Protocol,
    view: View,
    subscriptions: Subscriptions,
    last_nonce: u64,
    /// What the resources that were sent refer to, until the client has replied to it too.
    awaited: BTreeSet<Reference>,
    awaited_until: Instant,
    /// The end of the wait for subscriptions to the awaited resources.
    subscribe_until: Instant,
    /// For a client that has reconnected: until when it may still be restoring its subscriptions.
    resume_until: Option<Instant>,
    /// The latest revision that the client has from an earlier stream.
    resumed_revision: i64,
    /// The hash of the clusters that it has from an earlier stream.
    resumed_clusters_hash: Option<u64>,
    /// The revisions whose clusters it may have, and that have not been looked up.
    earlier_revisions: BTreeSet<i64>,
    /// When to look for resources to remove.
    sweep_at: Option<Instant>,
    accepted_revision: Option<i64>,
}

/// How far a client has got.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub(crate) struct Progress {
    pub(crate) revision: Option<i64>,
    pub(crate) is_synced: bool,
    pub(crate) nacks: Vec<Nack>,
}

impl Session {
    pub(crate) fn new(protocol: Protocol, snapshot: Arc<Snapshot>, now: Instant) -> Self {
        Self {
            protocol,
            view: View {
                target: snapshot.clone(),
                latest: snapshot,
                restored: Resources::default(),
            },
            subscriptions: Subscriptions::default(),
            last_nonce: 0,
            awaited: BTreeSet::new(),
            awaited_until: now,
            subscribe_until: now,
            resume_until: None,
            resumed_revision: 0,
            resumed_clusters_hash: None,
            earlier_revisions: BTreeSet::new(),
            sweep_at: None,
            accepted_revision: None,
        }
    }

    /// Handles a request from the client.
    pub(crate) fn receive(&mut self, request: Request, now: Instant) -> Result<(), SessionError> {
        let kind = request.kind;
        let is_first = self.subscriptions.get(kind).is_none();
        // A type whose every response was rejected has no version, although the client has
        // resources of it.
        let resume = (request.resume).or_else(|| self.is_resuming(now).then(Resume::default));
        let may_be_warming = kind == Endpoints && self.subscriptions.get(Cluster).is_none();
        let slot = self.subscriptions.slot(kind);
        let subscription = slot.get_or_insert_with(|| Subscription::new(kind, self.protocol));
        let is_reply = (request.nonce).is_some_and(|it| subscription.reply(it, request.error));
        let is_changed = subscription.subscribe(&request.names, &self.view)?;
        if let Some(resume) = resume.filter(|_| is_first) {
            subscription.resume(&resume, &self.view);
            // The earlier stream may have ended between a changed cluster and its endpoints.
            for (name, _) in resume.versions.iter().filter(|_| may_be_warming) {
                subscription.force(&name.as_str().into());
            }
            self.resume_until.get_or_insert(now + SUBSCRIBE_TIMEOUT);
            self.resumed_revision = self.resumed_revision.max(resume.revision);
            if kind == Cluster {
                self.resumed_clusters_hash = resume.hash;
            }
            // The response that follows a cluster's removal still contains it.
            let before = resume.revision.saturating_sub(i64::from(kind == Cluster));
            self.earlier_revisions.extend([before, resume.revision]);
        }
        if is_first {
            for reference in self.awaited.iter().filter(|it| it.kind == kind) {
                subscription.force(&reference.name);
            }
        }
        if is_reply && kind != Endpoints {
            self.subscribe_until = now + SUBSCRIBE_TIMEOUT;
        }
        if is_changed || (is_reply && kind != Endpoints) {
            self.sweep_at = Some(now);
        }
        Ok(())
    }

    /// Handles a new snapshot.
    pub(crate) fn update(&mut self, snapshot: Arc<Snapshot>) {
        if let Some(endpoints) = self.subscriptions.slot(Endpoints) {
            for name in snapshot.changed_since(&self.view.latest, Endpoints) {
                endpoints.touch(name);
            }
        }
        self.view.latest = snapshot;
    }

    /// Whether the client has a later revision than the snapshot. It is then sent nothing.
    pub(crate) fn is_client_ahead(&self) -> bool {
        self.resumed_revision > self.view.latest.revision()
    }

    /// Serves the snapshot even to a client that is ahead of it.
    pub(crate) fn allow_older_revision(&mut self) {
        self.resumed_revision = 0;
    }

    /// The next response. Call it until it returns `None`: after each request and snapshot, and at
    /// [`Self::deadline`].
    pub(crate) fn poll(&mut self, now: Instant) -> Result<Option<Response>, SessionError> {
        if self.is_client_ahead() {
            return Ok(None);
        }
        if std::mem::take(&mut self.resumed_revision) > self.view.target.revision() {
            self.advance(now);
        }
        loop {
            self.prune_awaited(now);
            for kind in ResourceType::ALL {
                if let Some(response) = self.respond(kind, now)? {
                    return Ok(Some(response));
                }
            }
            if self.is_moving(now) {
                return Ok(None);
            }
            if self.has_accepted_target() {
                self.accepted_revision = Some(self.view.target.revision());
            }
            if self.sweep(now) {
                continue;
            }
            if self.view.is_latest() {
                return Ok(None);
            }
            self.advance(now);
        }
    }

    /// When the passing of time alone may give [`Self::poll`] something to do.
    pub(crate) fn deadline(&self, now: Instant) -> Option<Instant> {
        let replies = self.subscriptions.all().map(Subscription::reply_deadline);
        let awaited = [self.awaited_until, self.subscribe_until];
        let awaited = awaited.map(|until| (!self.awaited.is_empty()).then_some(until));
        let all = replies.chain(awaited);
        let all = all.chain([self.resume_until, self.warming_until(), self.sweep_at]);
        all.flatten().filter(|deadline| *deadline > now).min()
    }

    pub(crate) fn progress(&self) -> Progress {
        Progress {
            revision: self.accepted_revision,
            is_synced: self.accepted_revision == Some(self.view.latest.revision())
                && self.view.is_latest()
                && self.awaited.is_empty()
                && (self.subscriptions.all()).all(|it| it.is_idle() && it.nack.is_none()),
            nacks: (self.subscriptions.all())
                .filter_map(|it| it.nack.clone())
                .collect(),
        }
    }

    pub(crate) fn nack(&self, kind: ResourceType) -> Option<&Nack> {
        self.subscriptions.get(kind)?.nack.as_ref()
    }

    /// The names that the client subscribes to, in order.
    pub(crate) fn subscribed(&self, kind: ResourceType) -> impl Iterator<Item = &Arc<str>> {
        let subscription = self.subscriptions.get(kind).into_iter();
        subscription.flat_map(|it| it.interest.names())
    }

    /// The names of the listeners that the client has.
    pub(crate) fn listeners(&self) -> impl Iterator<Item = &Arc<str>> {
        let subscription = self.subscriptions.get(Listener).into_iter();
        let entries = subscription.flat_map(|it| &it.entries);
        entries.filter_map(|(name, entry)| entry.accepted.as_ref().map(|_| name))
    }

    fn respond(
        &mut self,
        kind: ResourceType,
        now: Instant,
    ) -> Result<Option<Response>, SessionError> {
        let Some(subscription) = self.subscriptions.get(kind).filter(|it| it.has_work()) else {
            return Ok(None);
        };
        if !subscription.may_send(now)? || self.waits_for_earlier_step(kind, subscription, now) {
            return Ok(None);
        }
        let withheld = self.withheld(kind, subscription);
        // Listeners change together or not at all, because one may take over another's address.
        if kind == Listener && !withheld.is_empty() {
            return Ok(None);
        }
        if kind == Cluster {
            self.inherit_clusters();
        }
        let subscription = self.subscriptions.slot(kind).as_mut();
        let changes = subscription.and_then(|it| it.take_changes(&self.view, withheld));
        let Some(changes) = changes else {
            return Ok(None);
        };
        self.await_references(kind, &changes, now);
        self.last_nonce += 1;
        let (nonce, revision) = (self.last_nonce, self.view.target.revision());
        let subscription = self.subscriptions.slot(kind).as_mut();
        Ok(subscription.map(|it| it.send(changes, nonce, revision, now)))
    }

    fn is_resuming(&self, now: Instant) -> bool {
        self.resume_until.is_some_and(|until| now < until)
    }

    /// Whether a client that has reconnected may be about to subscribe to `kind`.
    fn expects(&self, kind: ResourceType, now: Instant) -> bool {
        // Envoy asks for no clusters while one of them is warming.
        let may_be_warming = kind == Cluster && self.subscriptions.get(Endpoints).is_some();
        let until = match may_be_warming {
            true => self.warming_until(),
            false => self.resume_until,
        };
        self.subscriptions.get(kind).is_none() && until.is_some_and(|until| now < until)
    }

    fn warming_until(&self) -> Option<Instant> {
        self.resume_until.map(|until| until + ACK_TIMEOUT)
    }

    fn waits_for_earlier_step(&self, kind: ResourceType, own: &Subscription, now: Instant) -> bool {
        let earlier: &[_] = match kind {
            Cluster if self.defers_clusters(now) => return true,
            Cluster => return own.is_full_state() && self.expects(Endpoints, now),
            Endpoints | Secret => return false,
            Listener => &[Cluster, Secret],
            Route => &[Cluster, Secret, Listener],
        };
        // A client that sends all its first requests at once has no traffic to lose.
        let is_starting = self.resume_until.is_none()
            && !own.has_responded
            && !self.subscriptions.all().any(|it| it.has_replied);
        let is_busy = |kind: &ResourceType| match self.subscriptions.get(*kind) {
            Some(_) if *kind == Cluster && self.defers_clusters(now) => false,
            Some(it) => it.awaits_reply(now) || (*kind == Cluster && it.has_work()),
            None => *kind != Secret && self.expects(*kind, now),
        };
        !is_starting
            && (earlier.iter().any(is_busy) || self.awaited.iter().any(|it| it.kind < kind))
    }

    /// The updates that would replace a working listener or route with one that cannot work. A
    /// client that has none yet gets them all the same, so that its other routes serve.
    fn withheld(&self, kind: ResourceType, own: &Subscription) -> NameSet {
        let unusable = match kind {
            Listener | Route => self.subscriptions.unusable_clusters(),
            Cluster | Endpoints | Secret => NameSet::new(),
        };
        if unusable.is_empty() || own.entries.is_empty() {
            return NameSet::new();
        }
        let updates = own.updates(&self.view);
        updates
            .filter(|update| kind == Listener || own.entries.contains_key(&update.name))
            .filter(|update| needs_any(update, &unusable, &self.view))
            .map(|update| update.name.clone())
            .collect()
    }

    fn await_references(&mut self, kind: ResourceType, changes: &Changes, now: Instant) {
        for resource in changes.values().flatten() {
            for reference in &resource.references {
                let slot = self.subscriptions.slot(reference.kind);
                let is_needed = match slot {
                    // Envoy warms a changed cluster, which needs endpoints even if they are the
                    // same as before.
                    Some(endpoints) if kind == Cluster && reference.kind == Endpoints => {
                        endpoints.force(&reference.name);
                        true
                    }
                    Some(other) => {
                        !other.interest.covers(&reference.name)
                            || other.is_outstanding(&reference.name)
                    }
                    None => true,
                };
                if is_needed {
                    self.awaited.insert(reference.clone());
                    self.awaited_until = now + ACK_TIMEOUT;
                }
            }
        }
    }

    fn prune_awaited(&mut self, now: Instant) {
        let subscriptions = &self.subscriptions;
        let may_subscribe =
            now < self.subscribe_until || subscriptions.config().any(|it| it.awaits_reply(now));
        let is_in_time = now < self.awaited_until;
        self.awaited.retain(|reference| {
            is_in_time
                && match subscriptions.get(reference.kind) {
                    Some(it) if it.interest.covers(&reference.name) => {
                        it.is_outstanding(&reference.name)
                    }
                    _ => may_subscribe,
                }
        });
    }

    /// Whether the client is still on its way to the target snapshot.
    fn is_moving(&self, now: Instant) -> bool {
        !self.awaited.is_empty()
            || self.subscriptions.config().any(|it| it.awaits_reply(now))
            || [Cluster, Endpoints, Listener, Route]
                .into_iter()
                .any(|kind| self.expects(kind, now))
    }

    fn has_accepted_target(&self) -> bool {
        self.subscriptions.config().all(Subscription::is_idle)
            && self.subscriptions.all().all(|it| it.nack.is_none())
            && (self.subscriptions.all()).any(|it| it.has_replied || !it.entries.is_empty())
    }

    /// Schedules the removal of unused resources. Returns whether any is due now.
    fn sweep(&mut self, now: Instant) -> bool {
        let mut is_due = self.sweep_at.take_if(|at| *at <= now).is_some();
        for kind in ResourceType::ALL {
            if let Some(subscription) = self.subscriptions.slot(kind) {
                is_due |= std::mem::take(&mut subscription.has_new_stale);
            }
        }
        if !is_due
            || self
                .subscriptions
                .all()
                .all(|it| it.stale().next().is_none())
        {
            return false;
        }
        let used = self.subscriptions.stale_in_use();
        let unusable = self.subscriptions.unusable_clusters();
        let due = ResourceType::ALL.into_iter().filter_map(|kind| {
            let subscription = self.subscriptions.slot(kind).as_mut()?;
            subscription.expire(&used[kind as usize], &unusable, now)
        });
        self.sweep_at = due.min();
        self.sweep_at.is_some_and(|at| at <= now)
    }

    /// Makes the latest snapshot the target.
    fn advance(&mut self, now: Instant) {
        let previous = std::mem::replace(&mut self.view.target, self.view.latest.clone());
        let target = &self.view.target;
        let mut is_changed = target.revision() != previous.revision();
        for kind in [Cluster, Secret, Listener, Route] {
            for name in target.changed_since(&previous, kind) {
                is_changed = true;
                if let Some(subscription) = self.subscriptions.slot(kind) {
                    subscription.touch(name);
                }
            }
        }
        if !is_changed {
            return;
        }
        // Listeners that are created on demand are not part of the difference.
        if let Some(listeners) = self.subscriptions.slot(Listener) {
            for name in listeners.interest.names().cloned().collect::<Vec<_>>() {
                listeners.touch(&name);
            }
        }
        // A new route may depend on endpoints that changed with it.
        if let Some(endpoints) = self.subscriptions.slot(Endpoints) {
            for update in endpoints.updates(&self.view).collect::<Vec<_>>() {
                endpoints.force(&update.name);
            }
            let unsent = endpoints.dirty().filter(|it| endpoints.is_outstanding(it));
            self.awaited.extend(unsent.map(|name| Reference {
                kind: Endpoints,
                name: name.clone(),
            }));
            self.awaited_until = now + ACK_TIMEOUT;
        }
    }
}

#[cfg(test)]
mod tests;
