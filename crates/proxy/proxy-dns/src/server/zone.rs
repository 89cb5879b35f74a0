//! The names of the mesh.
//!
//! | name | records |
//! |---|---|
//! | `SERVICE[.NAMESPACE].skein` | A: the service's address |
//! | `INSTANCE.SERVICE.NAMESPACE.instances.skein` | A: the address of that instance alone |
//! | `SERVICE.NAMESPACE.instances.skein` | A, AAAA: the healthy instances |
//! | `_SERVICE._tcp[.NAMESPACE].skein` | SRV: the healthy instances |
//! | `_PORT._tcp.SERVICE.NAMESPACE.skein` | SRV: the same, at a named port |
//! | `HEX.SERVICE.NAMESPACE.instances.skein` | A, AAAA: an SRV target, named by its own address |
//!
//! A workload also has the names that Kubernetes would give it.

use std::net::{IpAddr, Ipv4Addr};

use proxy_config::compiled::{ResourceName, SERVICE_DOMAIN, is_dns_label};

use super::answer::{Answer, Records, SrvTarget};

/// A name that always has an address and opens no port, for testing the path to a server.
pub const PROBE_NAME: &str = "probe.resolver.doctor.skein.";

const INSTANCES: &str = "instances";
const DEFAULT_NAMESPACE: &str = "default";
const INSTANCES_DOMAIN: &str = "instances.skein";
const KUBERNETES_DOMAIN: &str = "svc.cluster.local";
/// The most instances in one response, so that it fits into a TCP message.
const INSTANCES_MAX: usize = 200;

/// The services as one client reaches them. Calls must not block.
pub trait Zone: Sync {
    /// The addresses that lead to these instances of a service, where `None` stands for any
    /// instance. Returns `None` if they cannot be given now.
    fn addresses(
        &self,
        service: &ResourceName,
        instances: &[Option<&str>],
    ) -> impl Future<Output = Option<Vec<Ipv4Addr>>> + Send;

    /// The number of the service's port with this name, or of its default port, which every
    /// service has.
    fn port(&self, service: &ResourceName, name: Option<&str>) -> Option<u16>;

    /// The healthy instances that offer that port.
    fn instances(&self, service: &ResourceName, port: Option<&str>) -> Vec<InstanceRecord>;

    /// Whether a namespace has any service.
    fn has_namespace(&self, namespace: &str) -> bool;
}

/// A healthy instance.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct InstanceRecord {
    /// One DNS label.
    pub name: String,
    /// The address at which the client reaches it without the mesh, if it does.
    pub ip: Option<IpAddr>,
    /// Its port at `ip`. Without one, that address has no SRV record.
    pub port: Option<u16>,
    /// Its relative weight.
    pub weight: u32,
    /// Its priority level; 0 is preferred.
    pub priority: u32,
}

/// Whether a workload's name can be one of the mesh, by its form alone.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Scope {
    /// It is under `skein`, `svc` or `svc.cluster.local`.
    Mesh,
    /// It has one label.
    Bare,
    /// It has two or three labels, as `api.shop` and most public names do.
    Either,
    /// It cannot be one.
    Outside,
}

impl Scope {
    /// The scope of a name in lower case, without a final dot.
    pub fn of(name: &str) -> Self {
        let labels = Vec::from_iter(name.split('.'));
        match labels[..] {
            [.., SERVICE_DOMAIN] | [.., _, _, "svc"] | [.., "svc", "cluster", "local"] => {
                Self::Mesh
            }
            [.., "localhost" | ""] => Self::Outside,
            [_] => Self::Bare,
            [_, _] | [_, _, _] => Self::Either,
            _ => Self::Outside,
        }
    }
}

/// Looks up a name under `skein`, in lower case and without a final dot.
pub async fn look_up(zone: &impl Zone, name: &str) -> Answer {
    let mut labels = Vec::from_iter(name.split('.'));
    if labels.pop() != Some(SERVICE_DOMAIN) {
        return Answer::Outside;
    }
    let service = |name, namespace| Service::new(zone, name, namespace);
    match labels[..] {
        ["probe", "resolver", "doctor"] => Answer::addresses(vec![Ipv4Addr::LOCALHOST.into()]),
        [] | ["_tcp"] => Answer::empty_if(true),
        ["_tcp", namespace] => Answer::empty_if(zone.has_namespace(namespace)),
        ["_tcp", name, namespace] => Answer::empty_if(service(name, namespace).exists()),
        [label, "_tcp"] | [label, "_tcp", _] if label.starts_with('_') => {
            let namespace = labels.get(2).copied().unwrap_or(DEFAULT_NAMESPACE);
            service(&label[1..], namespace).srv(None, INSTANCES_DOMAIN)
        }
        [port, "_tcp", name, namespace] if port.starts_with('_') => {
            service(name, namespace).srv(Some(&port[1..]), INSTANCES_DOMAIN)
        }
        [label] => match service(label, DEFAULT_NAMESPACE).address(None).await {
            Answer::Absent => Answer::empty_if(label == INSTANCES || zone.has_namespace(label)),
            answer => answer,
        },
        [first, second] => match service(first, second).address(None).await {
            Answer::Absent => Answer::empty_if(second == INSTANCES && zone.has_namespace(first)),
            answer => answer,
        },
        [name, namespace, INSTANCES] => service(name, namespace).all_instances().await,
        [label, name, namespace, INSTANCES] => service(name, namespace).instance(label).await,
        _ => Answer::Absent,
    }
}

/// Looks up any name for a workload of the namespace `own`.
pub async fn look_up_from(zone: &impl Zone, own: &str, name: &str) -> Answer {
    let labels = Vec::from_iter(name.split('.'));
    let service = |name, namespace| Service::new(zone, name, namespace);
    // Otherwise the writer of a namespace `com` would get every workload's calls to `example.com`.
    let is_private = |namespace: &str| namespace == own || namespace == DEFAULT_NAMESPACE;
    let fallback = |answer| match answer {
        Answer::Found(records) => Answer::Fallback(records),
        _ => Answer::Outside,
    };
    let answer = match labels[..] {
        [.., SERVICE_DOMAIN] => return look_up(zone, name).await,
        [.., "localhost"] => Answer::Outside,
        [ref below @ .., name, namespace, "svc"]
        | [ref below @ .., name, namespace, "svc", "cluster", "local"] => {
            service(name, namespace).below(below).await
        }
        [name] => service(name, own).address(None).await,
        [_, "_tcp", name] => service(name, own).below(&labels[..2]).await,
        [name, namespace] | [_, name, namespace] if service(name, namespace).exists() => {
            let below = &labels[..labels.len() - 2];
            let answer = service(name, namespace).below(below).await;
            match is_private(namespace) {
                true => answer,
                false => fallback(answer),
            }
        }
        [instance, name] => fallback(service(name, own).address(Some(instance)).await),
        _ => Answer::Outside,
    };
    match answer {
        Answer::Absent => Answer::Outside,
        answer => answer,
    }
}

/// The records of one service, which may not exist.
struct Service<'a, Z> {
    zone: &'a Z,
    name: ResourceName,
}

impl<'a, Z: Zone> Service<'a, Z> {
    fn new(zone: &'a Z, name: &str, namespace: &str) -> Self {
        let name = ResourceName {
            namespace: namespace.into(),
            name: name.into(),
        };
        Self { zone, name }
    }

    fn exists(&self) -> bool {
        self.zone.port(&self.name, None).is_some()
    }

    fn healthy(&self, port_name: Option<&str>) -> Vec<InstanceRecord> {
        let mut instances = self.zone.instances(&self.name, port_name);
        instances.truncate(INSTANCES_MAX);
        instances
    }

    /// An instance's name resolves whether or not it runs: the members of a cluster look each other
    /// up before they listen, and after one has failed.
    async fn address(&self, instance: Option<&str>) -> Answer {
        match instance.is_none_or(is_dns_label) {
            true => self.addresses(&[instance], Vec::new()).await,
            false => Answer::Absent,
        }
    }

    /// The `direct` addresses, and those that lead to `instances` through the mesh.
    async fn addresses(&self, instances: &[Option<&str>], mut direct: Vec<IpAddr>) -> Answer {
        if !self.exists() {
            return Answer::Absent;
        }
        if !instances.is_empty() {
            match self.zone.addresses(&self.name, instances).await {
                Some(addresses) => direct.extend(addresses.into_iter().map(IpAddr::V4)),
                None if direct.is_empty() => return Answer::Unavailable,
                None => {}
            }
        }
        Answer::addresses(direct)
    }

    async fn all_instances(&self) -> Answer {
        let (healthy, mut named, mut direct) = (self.healthy(None), Vec::new(), Vec::new());
        for instance in &healthy {
            match instance.ip {
                Some(ip) => direct.push(ip),
                None => named.push(Some(&*instance.name)),
            }
        }
        self.addresses(&named, direct).await
    }

    async fn instance(&self, label: &str) -> Answer {
        let is_hex = matches!(label.len(), 8 | 32) && u128::from_str_radix(label, 16).is_ok();
        let healthy = if is_hex {
            self.healthy(None)
        } else {
            Vec::new()
        };
        if !is_hex || healthy.iter().any(|it| it.name == label) {
            return self.address(Some(label)).await;
        }
        let mut direct = healthy.iter().filter_map(|it| it.ip);
        let found = direct.find(|ip| hexadecimal(*ip) == label);
        found.map_or(Answer::Absent, |ip| Answer::addresses(vec![ip]))
    }

    /// The name with these labels in front of the service's, as Kubernetes defines it.
    async fn below(&self, labels: &[&str]) -> Answer {
        match *labels {
            [] => self.address(None).await,
            [instance] => self.address(Some(instance)).await,
            [port, "_tcp"] if port.starts_with('_') => {
                self.srv(Some(&port[1..]), KUBERNETES_DOMAIN)
            }
            _ => Answer::Absent,
        }
    }

    /// The targets are under `domain`. Some clients accept none outside the one that they asked in.
    fn srv(&self, port_name: Option<&str>, domain: &str) -> Answer {
        let Some(number) = self.zone.port(&self.name, port_name) else {
            return Answer::Absent;
        };
        let clamp = |value: u32| u16::try_from(value).unwrap_or(u16::MAX);
        let ResourceName { namespace, name } = &self.name;
        let mut records = Records::default();
        for instance in self.healthy(port_name) {
            let address = instance.ip.filter(|_| port_name.is_none());
            let (label, port) = match (address, instance.port) {
                (Some(ip), Some(port)) => (hexadecimal(ip), port),
                (Some(_), None) => continue,
                (None, _) => (instance.name, number),
            };
            let target = SrvTarget {
                host: format!("{label}.{name}.{namespace}.{domain}"),
                address,
                port,
                priority: clamp(instance.priority),
                weight: clamp(instance.weight),
            };
            if !records.targets.contains(&target) {
                records.targets.push(target);
            }
        }
        Answer::Found(records)
    }
}

fn hexadecimal(address: IpAddr) -> String {
    match address {
        IpAddr::V4(address) => format!("{:08x}", address.to_bits()),
        IpAddr::V6(address) => format!("{:032x}", address.to_bits()),
    }
}
