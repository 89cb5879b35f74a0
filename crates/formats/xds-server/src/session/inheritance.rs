//! The clusters that a state-of-the-world client has from an earlier stream.
//!
//! It does not list them, and the first response deletes those that it does not repeat. Its
//! subscriptions to endpoints reveal most. The rest, such as the cluster for a filter's URL, come
//! from the config revisions that it names.

use std::sync::Arc;
use std::time::Instant;

use xds_resources::ResourceType::{Cluster, Endpoints, Listener, Route};
use xds_resources::{Resource, Resources};

use super::subscription::Subscription;
use super::{SUBSCRIBE_TIMEOUT, Session};

impl Session {
    /// A revision whose clusters [`Self::restore_clusters`] needs before the next poll.
    pub(crate) fn take_revision_to_restore(&mut self) -> Option<i64> {
        let current = self.view.latest.resources().version(Cluster);
        let differs = self.resumed_clusters()?.interest.is_wildcard()
            && self.resumed_clusters_hash.is_some_and(|it| it != current);
        if self.is_client_ahead() || (!differs && self.unknown_clusters().next().is_none()) {
            return None;
        }
        self.earlier_revisions.pop_last().filter(|it| *it > 0)
    }

    /// Lets the client keep those of the `earlier` clusters that it may have.
    pub(crate) fn restore_clusters(&mut self, earlier: &Resources, now: Instant) {
        // Its other subscriptions were not read during the lookup.
        self.resume_until = Some(now + SUBSCRIBE_TIMEOUT);
        for cluster in earlier.of_type(Cluster) {
            let name = &cluster.name;
            if self.view.latest.get(Cluster, name).is_none()
                && self.view.restored.get(Cluster, name).is_none()
            {
                self.view.restored.insert(Arc::clone(cluster));
            }
        }
    }

    pub(super) fn inherit_clusters(&mut self) {
        let names = Vec::from_iter(self.inherited_clusters().cloned());
        if let Some(clusters) = self.subscriptions.slot(Cluster) {
            for name in names {
                clusters.inherit(name);
            }
        }
    }

    /// Whether the clusters wait for the listeners and routes. They do if one cannot be repeated,
    /// and the client has all that the new listeners and routes need.
    pub(super) fn defers_clusters(&self, now: Instant) -> bool {
        let is_pending = |kind| match self.subscriptions.get(kind) {
            Some(it) => !it.is_idle(),
            None => self.expects(kind, now),
        };
        let target = self.view.target.resources();
        let users = target.of_type(Listener).chain(target.of_type(Route));
        let mut needed = users
            .flat_map(|it| &it.references)
            .filter(|it| it.kind == Cluster);
        self.resumed_clusters()
            .is_some_and(|it| it.interest.is_wildcard())
            && self.warming_until().is_some_and(|until| now < until)
            && self.unknown_clusters().next().is_some()
            && (is_pending(Listener) || is_pending(Route) || !self.awaited.is_empty())
            && needed.all(|it| self.subscriptions.covers(Endpoints, &it.name))
    }

    /// The subscription to clusters of such a client, until its first response.
    fn resumed_clusters(&self) -> Option<&Subscription> {
        (self.subscriptions.get(Cluster))
            .filter(|it| it.is_full_state() && !it.has_responded && self.resume_until.is_some())
    }

    fn inherited_clusters(&self) -> impl Iterator<Item = &Arc<str>> {
        self.resumed_clusters().into_iter().flat_map(|clusters| {
            let restored = self.view.restored.of_type(Cluster);
            let hidden = restored.filter(|it| !uses_eds(it)).map(|it| &it.name);
            let names = self.subscribed(Endpoints).chain(hidden);
            names.filter(|name| clusters.interest.covers(name))
        })
    }

    /// Those of them that the first response could not repeat, and would therefore delete.
    fn unknown_clusters(&self) -> impl Iterator<Item = &Arc<str>> {
        self.inherited_clusters().filter(|name| {
            self.view.latest.get(Cluster, name).is_none()
                && self.view.retired(Cluster, name).is_none()
        })
    }
}

fn uses_eds(cluster: &Resource) -> bool {
    cluster.references.iter().any(|it| it.kind == Endpoints)
}
