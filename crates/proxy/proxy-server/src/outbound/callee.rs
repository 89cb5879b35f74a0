//! What an address or a host of the mesh leads to.

use std::fmt;
use std::sync::Arc;

use proxy_config::compiled::{ResourceName, SERVICE_DOMAIN, is_dns_label, service_of_host};

/// A service, or those of its instances that have one name.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct Callee {
    pub(crate) service: ResourceName,
    pub(crate) instance: Option<Arc<str>>,
}

impl Callee {
    /// What a normalized host under `.skein` names, whether or not it exists.
    pub(crate) fn of_host(host: &str) -> Option<Self> {
        match Vec::from_iter(host.split('.'))[..] {
            [instance, name, namespace, "instances", SERVICE_DOMAIN] => {
                Self::of_labels(namespace, name, Some(instance))
            }
            _ => service_of_host(host).map(Self::from),
        }
    }

    /// The same for a bare name in the namespace `own`, or a name under Kubernetes' `svc`.
    pub(crate) fn of_short_host(host: &str, own: &str) -> Option<Self> {
        let labels = host.strip_suffix(".cluster.local").unwrap_or(host);
        match Vec::from_iter(labels.split('.'))[..] {
            [name] if name == host => Self::of_labels(own, name, None),
            [name, namespace, "svc"] => Self::of_labels(namespace, name, None),
            [instance, name, namespace, "svc"] => Self::of_labels(namespace, name, Some(instance)),
            _ => None,
        }
    }

    pub(super) fn of_labels(namespace: &str, name: &str, instance: Option<&str>) -> Option<Self> {
        let mut labels = [namespace, name].into_iter().chain(instance);
        labels.all(is_dns_label).then(|| Self {
            service: ResourceName {
                namespace: namespace.into(),
                name: name.into(),
            },
            instance: instance.map(Into::into),
        })
    }
}

impl From<ResourceName> for Callee {
    fn from(service: ResourceName) -> Self {
        let instance = None;
        Self { service, instance }
    }
}

impl fmt::Display for Callee {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        if let Some(instance) = &self.instance {
            write!(f, "instance {instance} of ")?;
        }
        write!(f, "service {}", self.service)
    }
}
