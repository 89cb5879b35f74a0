//! Implicit clusters: the Cluster that an address in `to` stands for.
//!
//! It is derived from its name alone and is never stored. Each namespace has its own, so teams
//! share no connections, limits or metrics.

use std::collections::BTreeSet;
use std::sync::Arc;

use super::{Cluster, ClusterSpec};
use crate::kind::cluster::endpoint::{Endpoint, EndpointLookup, EndpointSpec};
use crate::kind::context::{CompileContext, Outputs};
use crate::kind::resource::{Metadata, Resource, ResourceId};
use crate::kind::{Kind, ResourceKind, Spec};
use crate::value::cluster_ref::implicit_endpoint;
use crate::value::name::Name;

/// The Cluster with one endpoint and default settings; `None` unless `id` is an implicit cluster.
pub(crate) fn implicit_cluster(id: &ResourceId) -> Option<Resource> {
    let spec = ClusterSpec {
        endpoints: vec![EndpointSpec::Address(implicit_endpoint(&id.name.name)?)],
        ..ClusterSpec::default()
    };
    Some(Resource {
        metadata: Metadata {
            namespace: id.name.namespace.parse().ok()?,
            name: Name::generated(id.name.name.clone()),
            ..Metadata::default()
        },
        spec: Spec::Cluster(Box::new(spec)),
        location: None,
    })
}

/// The cluster without endpoints that `namespace` gets in place of `target`, once its owner has
/// withdrawn it. Errors and metrics show the cause in its name, such as
/// `withdrawn:Cluster:pay:provider`.
pub(crate) fn withdrawn_cluster(
    target: &ResourceId,
    namespace: &str,
    outputs: &Outputs,
) -> Option<Arc<Cluster>> {
    let (kind, owner, name) = (target.kind, &target.name.namespace, &target.name.name);
    let resource = &Resource {
        metadata: Metadata {
            namespace: namespace.parse().ok()?,
            name: Name::generated(format!("withdrawn:{kind}:{owner}:{name}").into()),
            ..Metadata::default()
        },
        spec: Spec::Cluster(Box::default()),
        location: None,
    };
    let context = CompileContext {
        resource,
        outputs,
        changes: &BTreeSet::new(),
    };
    ClusterSpec::default().compile(&context).map(Arc::new)
}

impl Cluster {
    /// Whether an address in `to` stands for this cluster.
    pub fn is_implicit(&self) -> bool {
        implicit_endpoint(&self.name.name).is_some()
    }

    /// Whether this cluster or `old` is implicit, and both connect to its address in the same way.
    pub(crate) fn replaces(&self, old: &Self) -> bool {
        let is_listed = |old: &Endpoint| {
            (self.endpoints.iter()).any(|it| it.address == old.address && it.socket == old.socket)
        };
        let is_looked_up =
            |old: &EndpointLookup| self.lookups.iter().any(|it| it.origin == old.origin);
        (old.is_implicit() || self.is_implicit())
            && (old.tls.is_none() && self.tls.is_none())
            && (old.endpoints.iter().any(is_listed) || old.lookups.iter().any(is_looked_up))
    }
}

impl Resource {
    /// The implicit cluster of each address in its `to` fields. One may be listed several times.
    pub fn implicit_clusters(&self) -> Vec<ResourceId> {
        let fields = match &self.spec {
            Spec::VirtualHost(spec) => {
                Vec::from_iter(spec.routes.iter().filter_map(|it| it.to.as_ref()))
            }
            Spec::Listener(spec) => {
                Vec::from_iter(spec.routes.iter().map(|it| &it.to).chain(&spec.to))
            }
            _ => return Vec::new(),
        };
        let targets = fields.into_iter().flat_map(|to| to.iter());
        targets
            .filter_map(|target| target.cluster.as_ref())
            .filter(|cluster| cluster.is_address())
            .map(|cluster| ResourceId {
                kind: Kind::Cluster,
                name: cluster.reference().resolve(self.namespace()),
            })
            .collect()
    }
}
