//! The namespaces that the owner of a Cluster or a Service shares it with, or no longer does.
//!
//! Nodes do not know who wrote a route, and an administrator's needs no consent. So a missing entry
//! in `edge_namespaces` stops nothing that runs, and a withdrawal is stored in a field of its own.

use super::Spec;
use crate::kind::resource::{Metadata, Resource};
use crate::value::name::{DEFAULT_NAMESPACE, Name};

impl Resource {
    /// Whether this differs from `old` only in that it is withdrawn from more namespaces.
    pub fn only_withdraws_from(&self, old: &Self) -> bool {
        let mut expected = old.clone();
        match (&mut expected.spec, &self.spec) {
            (Spec::Cluster(it), Spec::Cluster(new)) => {
                it.edge_namespaces.clone_from(&new.edge_namespaces);
            }
            (Spec::Service(it), Spec::Service(new)) => {
                it.edge_namespaces.clone_from(&new.edge_namespaces);
            }
            _ => return false,
        }
        expected.withdraw(self.withdrawn_from());
        expected == *self
            && self.withdrawn_from() != old.withdrawn_from()
            && (self.shared_with().iter()).all(|it| old.shared_with().contains(it))
    }

    /// An empty Cluster that holds only this one's withdrawals; `None` if it has none. An empty
    /// Service would still take calls, so a Service has no placeholder.
    pub fn placeholder(&self) -> Option<Self> {
        if !matches!(self.spec, Spec::Cluster(_)) || self.withdrawn_from().is_empty() {
            return None;
        }
        let mut empty = Self {
            metadata: Metadata {
                namespace: self.metadata.namespace.clone(),
                name: self.metadata.name.clone(),
                ..Metadata::default()
            },
            spec: Spec::Cluster(Box::default()),
            location: None,
        };
        empty.withdraw(self.withdrawn_from());
        Some(empty)
    }

    /// Whether this refers to `target`, and if so, whether that is withdrawn from its namespace.
    pub fn is_cut_off_from(&self, target: &Self) -> Option<bool> {
        let (id, namespace) = (target.id(), self.namespace());
        let references = self.spec.references(namespace);
        (references.iter().any(|it| it.target == id)).then(|| target.is_withdrawn_from(namespace))
    }

    pub(crate) fn shared_with(&self) -> &[Name] {
        match &self.spec {
            Spec::Cluster(spec) => &spec.edge_namespaces,
            Spec::Service(spec) => spec.edge_namespaces.as_deref().unwrap_or_default(),
            _ => &[],
        }
    }

    pub(crate) fn withdrawn_from(&self) -> &[Name] {
        match &self.spec {
            Spec::Cluster(spec) => &spec.withdrawn_namespaces,
            Spec::Service(spec) => &spec.withdrawn_namespaces,
            _ => &[],
        }
    }

    pub(crate) fn is_shared_with(&self, namespace: &str) -> bool {
        self.shared_with().iter().any(|it| it.as_str() == namespace)
    }

    pub(crate) fn is_withdrawn_from(&self, namespace: &str) -> bool {
        (self.withdrawn_from().iter()).any(|it| it.as_str() == namespace)
            && self.excludes(namespace)
    }

    /// Adds to the withdrawn namespaces, and drops those that may use the resource.
    pub(crate) fn withdraw<'a>(&mut self, namespaces: impl IntoIterator<Item = &'a Name>) {
        let mut all = self.withdrawn_from().to_vec();
        all.extend(namespaces.into_iter().cloned());
        all.retain(|it| self.excludes(it.as_str()));
        all.sort();
        all.dedup();
        match &mut self.spec {
            Spec::Cluster(spec) => spec.withdrawn_namespaces = all,
            Spec::Service(spec) => spec.withdrawn_namespaces = all,
            _ => {}
        }
    }

    fn excludes(&self, namespace: &str) -> bool {
        ![DEFAULT_NAMESPACE, &**self.namespace()].contains(&namespace)
            && !self.is_shared_with(namespace)
    }
}
