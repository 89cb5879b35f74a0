//! Questions that span resource types: what is still in use, and what a client lacks.

use std::collections::BTreeSet;
use std::sync::Arc;

use xds_resources::ResourceType::{Cluster, Endpoints, Listener, Route, Secret};
use xds_resources::{Resource, ResourceType};

use super::subscription::Subscription;
use super::view::View;

const TYPES: usize = ResourceType::ALL.len();

pub(super) type NameSet = BTreeSet<Arc<str>>;

/// A client's subscriptions, for the types that it has asked for.
#[derive(Default)]
pub(super) struct Subscriptions([Option<Subscription>; TYPES]);

impl Subscriptions {
    pub(super) fn get(&self, kind: ResourceType) -> Option<&Subscription> {
        self.0[kind as usize].as_ref()
    }

    pub(super) fn slot(&mut self, kind: ResourceType) -> &mut Option<Subscription> {
        &mut self.0[kind as usize]
    }

    pub(super) fn all(&self) -> impl Iterator<Item = &Subscription> {
        self.0.iter().flatten()
    }

    /// The subscriptions other than to endpoints, which change without a config revision.
    pub(super) fn config(&self) -> impl Iterator<Item = &Subscription> {
        let kinds = [Cluster, Secret, Listener, Route];
        kinds.into_iter().filter_map(|kind| self.get(kind))
    }

    pub(super) fn covers(&self, kind: ResourceType, name: &str) -> bool {
        self.get(kind).is_some_and(|it| it.interest.covers(name))
    }

    /// By type, the stale resources that a resource of the client may refer to.
    pub(super) fn stale_in_use(&self) -> [NameSet; TYPES] {
        let mut used: [NameSet; TYPES] = Default::default();
        let may_refer_to: [(_, &[_]); 3] = [
            (Cluster, &[Endpoints, Secret]),
            (Listener, &[Cluster, Secret, Route]),
            (Route, &[Cluster]),
        ];
        for (parent, children) in may_refer_to {
            let Some(parents) = self.get(parent) else {
                continue;
            };
            for reference in parents.entries.values().flat_map(|it| it.references()) {
                let child = self.get(reference.kind);
                if child.is_some_and(|child| child.is_stale(&reference.name)) {
                    used[reference.kind as usize].insert(reference.name.clone());
                }
            }
            if parents.entries.values().any(|entry| entry.is_unknown()) {
                for &kind in children {
                    used[kind as usize].extend(self.stale_inherited(kind).cloned());
                }
            }
        }
        used
    }

    fn stale_inherited(&self, kind: ResourceType) -> impl Iterator<Item = &Arc<str>> {
        self.get(kind).into_iter().flat_map(|subscription| {
            subscription.stale().filter(|name| {
                let entry = subscription.entries.get(*name);
                entry.is_some_and(|entry| entry.is_inherited)
            })
        })
    }

    /// The clusters that the client cannot use, because it rejected them or their first endpoints.
    pub(super) fn unusable_clusters(&self) -> NameSet {
        let mut unusable = NameSet::new();
        for kind in [Cluster, Endpoints] {
            let Some(subscription) = self.get(kind) else {
                continue;
            };
            let is_unusable = |name: &&Arc<str>| {
                let entry = subscription.entries.get(*name);
                entry.is_some_and(|entry| match kind {
                    _ if entry.accepted.is_some() => false,
                    // A NACK does not say which clusters it is about, but the client asks for the
                    // endpoints of those that it has.
                    Cluster => !self.covers(Endpoints, name),
                    _ => !entry.is_inherited,
                })
            };
            unusable.extend(subscription.rejected.iter().filter(is_unusable).cloned());
        }
        unusable
    }
}

/// Whether a listener or a route configuration sends traffic to one of `clusters`.
pub(super) fn needs_any(resource: &Resource, clusters: &NameSet, view: &View) -> bool {
    resource.references.iter().any(|it| match it.kind {
        Cluster => clusters.contains(&it.name),
        Route if resource.kind == Listener => {
            let routes = view.get(Route, &it.name);
            routes.is_some_and(|routes| needs_any(&routes, clusters, view))
        }
        _ => false,
    })
}
