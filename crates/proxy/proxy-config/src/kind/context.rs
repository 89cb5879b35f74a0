//! The compiled resources of all kinds, and the view of them that one resource is compiled with.

use std::any::Any;
use std::collections::BTreeSet;
use std::sync::Arc;

use imbl::{OrdMap, OrdSet};

use super::{Kind, ResourceKind};
use crate::kind::resource::{Resource, ResourceId};
use crate::value::name::{Reference, ResourceName};

/// One compiled resource. Compared by identity, so a recompiled resource always counts as changed.
#[derive(Debug, Clone)]
pub(crate) struct Output(Arc<dyn Any + Send + Sync>);

impl Output {
    pub(crate) fn new(compiled: impl Any + Send + Sync) -> Self {
        Self(Arc::new(compiled))
    }
}

impl PartialEq for Output {
    fn eq(&self, other: &Self) -> bool {
        Arc::ptr_eq(&self.0, &other.0)
    }
}

/// The compiled form of every applied resource. Cheap to clone.
#[derive(Debug, Clone, Default)]
pub(crate) struct Outputs {
    pub(crate) by_id: OrdMap<ResourceId, Output>,
    /// Each Cluster or Service, with each namespace that its owner has withdrawn it from.
    pub(crate) withdrawn: OrdSet<(ResourceId, Arc<str>)>,
}

impl Outputs {
    /// The compiled resource of kind `K` with this name.
    pub(crate) fn get<K: ResourceKind>(&self, name: &ResourceName) -> Option<Arc<K::Compiled>> {
        let id = ResourceId {
            kind: K::KIND,
            name: name.clone(),
        };
        self.by_id.get(&id)?.0.clone().downcast().ok()
    }
}

/// What one resource is compiled with.
pub(crate) struct CompileContext<'a> {
    pub(crate) resource: &'a Resource,
    /// Up to date for all earlier kinds. It holds this resource's previous output only if the
    /// resource itself is unchanged.
    pub(crate) outputs: &'a Outputs,
    /// The resources that have changed since that previous output was compiled.
    pub(crate) changes: &'a BTreeSet<ResourceId>,
}

impl CompileContext<'_> {
    /// The compiled resource that `reference` refers to.
    pub(crate) fn resolve<K: ResourceKind>(
        &self,
        reference: &Reference,
    ) -> Option<Arc<K::Compiled>> {
        self.outputs
            .get::<K>(&reference.resolve(self.resource.namespace()))
    }

    /// What `reference` refers to, if its owner has withdrawn it from this resource's namespace.
    pub(crate) fn withdrawn(&self, kind: Kind, reference: &Reference) -> Option<ResourceId> {
        let namespace = self.resource.namespace();
        let name = reference.resolve(namespace);
        let pair = (ResourceId { kind, name }, namespace.clone());
        self.outputs.withdrawn.contains(&pair).then_some(pair.0)
    }

    /// This resource's own latest output.
    pub(crate) fn own_output<K: ResourceKind>(&self) -> Option<Arc<K::Compiled>> {
        self.outputs.get::<K>(&self.resource.name())
    }
}
