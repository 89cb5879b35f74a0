//! The Cluster or Service that a target names, and what linking requires of it.

use std::fmt;
use std::sync::Arc;

use crate::kind::cluster::{Cluster, ClusterSpec};
use crate::kind::context::CompileContext;
use crate::kind::dependency::Dependency;
use crate::kind::resource::Resource;
use crate::kind::service::ServiceSpec;
use crate::kind::{Kind, Spec};
use crate::value::name::Reference;
use crate::value::selector::covers;

/// What a route or listener forwards.
#[derive(Clone, Copy)]
pub(crate) enum Traffic {
    Http,
    Tcp,
    Udp,
}

/// The resource that a target or a mirror names.
#[derive(Clone, Copy, PartialEq, Eq, Hash)]
pub(crate) enum Destination<'a> {
    Cluster(&'a Reference),
    Service(&'a Reference),
}

impl<'a> Destination<'a> {
    /// `None` unless exactly one of the two is set.
    pub(crate) fn either(
        cluster: Option<&'a Reference>,
        service: Option<&'a Reference>,
    ) -> Option<Self> {
        cluster.map(Self::Cluster).xor(service.map(Self::Service))
    }

    pub(crate) fn dependency(
        self,
        namespace: &Arc<str>,
        path: String,
        traffic: Traffic,
    ) -> Dependency<'a> {
        match self {
            Self::Cluster(name) => cluster_dependency(name, namespace, path),
            Self::Service(name) => Dependency::new(Kind::Service, name, namespace, path)
                .require(move |_, service| check_protocol(service, traffic)),
        }
    }

    /// The cluster, or the Service's outbound cluster.
    pub(crate) fn resolve(self, context: &CompileContext<'_>) -> Option<Arc<Cluster>> {
        match self {
            Self::Cluster(name) => context.resolve::<ClusterSpec>(name),
            Self::Service(name) => Some(context.resolve::<ServiceSpec>(name)?.outbound.clone()),
        }
    }
}

impl fmt::Display for Destination<'_> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let (Self::Cluster(name) | Self::Service(name)) = self;
        name.fmt(f)
    }
}

/// A TCP stream to an HTTP service would bypass its rules on methods and paths.
fn check_protocol(service: &Resource, traffic: Traffic) -> Option<String> {
    let is_tcp = matches!(&service.spec, Spec::Service(spec) if spec.is_tcp());
    let problem = match (traffic, is_tcp) {
        (Traffic::Http, false) | (Traffic::Tcp, true) => return None,
        (Traffic::Http, true) => {
            "has `protocol: tcp` and takes no HTTP requests; use a tcp listener"
        }
        (Traffic::Tcp, false) => "takes only HTTP requests; route to it from a VirtualHost",
        (Traffic::Udp, _) => "cannot take UDP; use a Cluster",
    };
    Some(format!("{} {problem}", service.id()))
}

/// The dependency on a cluster, which must be on every node that the referrer is on.
pub(crate) fn cluster_dependency<'a>(
    reference: &'a Reference,
    namespace: &Arc<str>,
    path: String,
) -> Dependency<'a> {
    Dependency::new(Kind::Cluster, reference, namespace, path).require(|referrer, cluster| {
        (!covers(cluster.nodes(), referrer.nodes())).then(|| {
            format!(
                "{} is not on every node that this resource is on; widen its `nodes`, or narrow \
                 this resource's",
                cluster.id()
            )
        })
    })
}
