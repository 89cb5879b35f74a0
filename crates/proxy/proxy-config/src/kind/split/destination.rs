//! The Cluster or Service that a target names, and what linking requires of it.

use std::fmt;
use std::sync::Arc;

use crate::kind::cluster::implicit::withdrawn_cluster;
use crate::kind::cluster::{Cluster, ClusterSpec};
use crate::kind::context::CompileContext;
use crate::kind::dependency::Dependency;
use crate::kind::resource::Resource;
use crate::kind::service::ServiceSpec;
use crate::kind::service::port::PortRef;
use crate::kind::{Kind, Spec};
use crate::value::name::Reference;
use crate::value::selector::covers;
use crate::value::service_host::routed_port;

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
    Service(&'a Reference, Option<&'a PortRef>),
}

impl<'a> Destination<'a> {
    /// `None` unless exactly one of the two is set.
    pub(crate) fn either(
        cluster: Option<&'a Reference>,
        service: Option<&'a Reference>,
    ) -> Option<Self> {
        cluster
            .map(Self::Cluster)
            .xor(service.map(|name| Self::Service(name, None)))
    }

    /// `None` for a cluster with a port.
    pub(crate) fn with_port(self, port: Option<&'a PortRef>) -> Option<Self> {
        match self {
            Self::Cluster(_) => port.is_none().then_some(self),
            Self::Service(name, _) => Some(Self::Service(name, port)),
        }
    }

    pub(crate) fn dependency(
        self,
        namespace: &Arc<str>,
        path: String,
        traffic: Traffic,
    ) -> Dependency<'a> {
        match self {
            Self::Cluster(name) => cluster_dependency(name, namespace, path),
            Self::Service(name, port) => Dependency::new(Kind::Service, name, namespace, path)
                .require(move |referrer, service| {
                    check_port(service, wanted_port(port, referrer).as_ref(), traffic)
                }),
        }
    }

    /// The cluster, or the outbound cluster of the Service's port.
    pub(crate) fn resolve(self, context: &CompileContext<'_>) -> Option<Arc<Cluster>> {
        let withdrawn = match self {
            Self::Cluster(name) => context.withdrawn(Kind::Cluster, name),
            Self::Service(name, _) => context.withdrawn(Kind::Service, name),
        };
        if let Some(target) = withdrawn {
            return withdrawn_cluster(&target, context.resource.namespace(), context.outputs);
        }
        match self {
            Self::Cluster(name) => context.resolve::<ClusterSpec>(name),
            Self::Service(name, port) => {
                let service = context.resolve::<ServiceSpec>(name)?;
                let port = service.find_port(wanted_port(port, context.resource).as_ref())?;
                Some(port.outbound.clone())
            }
        }
    }
}

impl fmt::Display for Destination<'_> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let (Self::Cluster(name) | Self::Service(name, _)) = self;
        name.fmt(f)
    }
}

/// In the routes of a named port, a target without a port keeps the number that was called.
fn wanted_port(written: Option<&PortRef>, referrer: &Resource) -> Option<PortRef> {
    written.cloned().or_else(|| match &referrer.spec {
        Spec::VirtualHost(spec) => routed_port(&spec.domains).map(PortRef::Number),
        _ => None,
    })
}

/// A TCP stream to an HTTP port would bypass its rules on methods and paths.
fn check_port(service: &Resource, wanted: Option<&PortRef>, traffic: Traffic) -> Option<String> {
    let Spec::Service(spec) = &service.spec else {
        return None;
    };
    let id = service.id();
    let Some(port) = spec.find_port(wanted) else {
        return wanted
            .map(|it| format!("{id} has no port `{it}`; add it, or set `port` to another"));
    };
    let problem = match (traffic, port.is_tcp()) {
        (Traffic::Http, false) | (Traffic::Tcp, true) => return None,
        (Traffic::Http, true) => {
            "has `protocol: tcp` and takes no HTTP requests; use a tcp listener"
        }
        (Traffic::Tcp, false) => "takes only HTTP requests; route to it from a VirtualHost",
        (Traffic::Udp, _) => "cannot take UDP; use a Cluster",
    };
    Some(match wanted {
        Some(port) => format!("the port `{port}` of {id} {problem}"),
        None => format!("{id} {problem}"),
    })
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
