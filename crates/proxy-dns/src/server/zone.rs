//! The records of `skein.`.
//!
//! | name | records |
//! |---|---|
//! | `SERVICE[.NAMESPACE].skein` | A: the service's loopback address |
//! | `SERVICE.NAMESPACE.instances.skein` | A, AAAA: its healthy instances |
//! | `_SERVICE._tcp[.NAMESPACE].skein` | SRV: its healthy instances |
//! | `HEX.SERVICE.NAMESPACE.instances.skein` | A, AAAA: an SRV target, named by its address |

use std::collections::BTreeSet;
use std::net::{IpAddr, Ipv4Addr};

use futures_util::future::BoxFuture;
use hickory_resolver::proto::rr::rdata::{SOA, SRV};
use hickory_resolver::proto::rr::{Name, RData, Record, RecordType};
use proxy_config::compiled::ResourceName;

const ORIGIN: &str = "skein";
const INSTANCES: &str = "instances";
const DEFAULT_NAMESPACE: &str = "default";
/// In seconds, also for absent names: a new Service or a failed instance shows soon.
const TTL: u32 = 5;
/// The most instances in one response, so that it fits into a TCP message.
const INSTANCES_MAX: usize = 200;

/// What the node knows about services. Calls must not block.
pub trait Zone: Send + Sync {
    /// The loopback address of a service, if it is open.
    fn address(&self, service: &ResourceName) -> Option<Ipv4Addr>;

    /// Tries to open the loopback address of a service, because a local client has asked for it.
    fn open<'a>(&'a self, service: &'a ResourceName) -> BoxFuture<'a, ()>;

    /// The healthy instances of a service, or `None` if there is no such service.
    fn instances(&self, service: &ResourceName) -> Option<Vec<InstanceRecord>>;

    /// Whether a namespace has any service.
    fn has_namespace(&self, namespace: &str) -> bool;
}

/// A healthy instance.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct InstanceRecord {
    /// Its address, or its node's if it listens on loopback or a Unix socket.
    pub ip: IpAddr,
    /// Its port. An instance without one has no SRV record.
    pub port: Option<u16>,
    /// Its relative weight.
    pub weight: u32,
    /// Its priority level; 0 is preferred.
    pub priority: u32,
}

/// The records of one type at a name that exists.
#[derive(Debug, Default)]
pub(super) struct Found {
    pub(super) answers: Vec<Record>,
    /// The addresses of SRV targets.
    pub(super) additionals: Vec<Record>,
}

/// The lower-case labels of `name` below `skein.`, or `None` if it is outside the zone.
pub(super) fn labels_in_zone(name: &Name) -> Option<Vec<String>> {
    let lower_case = |label| String::from_utf8_lossy(label).to_ascii_lowercase();
    let mut labels: Vec<String> = name.iter().map(lower_case).collect();
    (labels.pop()? == ORIGIN).then_some(labels)
}

/// The zone's SOA record, which tells resolvers how long to cache an absence (RFC 2308).
pub(super) fn start_of_authority() -> Record {
    let origin = Name::from_labels([ORIGIN]).expect("a valid label");
    let soa = SOA::new(origin.clone(), origin.clone(), 1, 3600, 600, 86_400, TTL);
    Record::from_rdata(origin, TTL, RData::SOA(soa))
}

/// Looks up `name`, whose labels in the zone are `labels`. `None` is NXDOMAIN. A name that only has
/// names below it exists too, because resolvers assume that nothing is below NXDOMAIN (RFC 8020).
pub(super) fn look_up(
    zone: &dyn Zone,
    name: &Name,
    labels: &[&str],
    of: RecordType,
) -> Option<Found> {
    let exists_if = |exists: bool| exists.then(Found::default);
    let loopback = |service, namespace| {
        let service = resource_name(service, namespace);
        match zone.address(&service) {
            Some(address) => Some(address_records(name, [address.into()], of)),
            // A cached NXDOMAIN would also hide the address that an A query opens.
            None => exists_if(zone.instances(&service).is_some()),
        }
    };
    let instances = |service, namespace| {
        let mut instances = zone.instances(&resource_name(service, namespace))?;
        instances.truncate(INSTANCES_MAX);
        Some(instances)
    };
    let srv = |label: &'_ str, namespace| {
        let service = resource_name(label.strip_prefix('_')?, namespace);
        let instances = zone.instances(&service)?;
        Some(match of {
            RecordType::SRV => srv_records(name, &service, &instances),
            _ => Found::default(),
        })
    };
    match *labels {
        [] => Some(Found {
            answers: Vec::from_iter((of == RecordType::SOA).then(start_of_authority)),
            additionals: Vec::new(),
        }),
        ["_tcp"] => exists_if(true),
        ["_tcp", namespace] => exists_if(zone.has_namespace(namespace)),
        [label, "_tcp"] => srv(label, DEFAULT_NAMESPACE),
        [label, "_tcp", namespace] => srv(label, namespace),
        [label] => loopback(label, DEFAULT_NAMESPACE)
            .or_else(|| exists_if(label == INSTANCES || zone.has_namespace(label))),
        [first, second] => loopback(first, second)
            .or_else(|| exists_if(second == INSTANCES && zone.has_namespace(first))),
        [service, namespace, INSTANCES] => {
            let addresses = instances(service, namespace)?.into_iter().map(|it| it.ip);
            Some(address_records(name, addresses, of))
        }
        [target, service, namespace, INSTANCES] => {
            let mut addresses = instances(service, namespace)?.into_iter().map(|it| it.ip);
            let address = addresses.find(|address| hexadecimal(*address) == target)?;
            Some(address_records(name, [address], of))
        }
        _ => None,
    }
}

/// The service that `labels` name, if it exists and its loopback address is not open.
pub(super) fn unopened_service(zone: &dyn Zone, labels: &[String]) -> Option<ResourceName> {
    let service = match labels {
        [service] => resource_name(service, DEFAULT_NAMESPACE),
        [service, namespace] => resource_name(service, namespace),
        _ => return None,
    };
    (zone.address(&service).is_none() && zone.instances(&service).is_some()).then_some(service)
}

fn resource_name(service: &str, namespace: &str) -> ResourceName {
    ResourceName {
        namespace: namespace.into(),
        name: service.into(),
    }
}

fn hexadecimal(address: IpAddr) -> String {
    match address {
        IpAddr::V4(address) => format!("{:08x}", address.to_bits()),
        IpAddr::V6(address) => format!("{:032x}", address.to_bits()),
    }
}

fn address_record(name: &Name, address: IpAddr) -> Record {
    Record::from_rdata(name.clone(), TTL, RData::from(address))
}

fn address_records(
    name: &Name,
    addresses: impl IntoIterator<Item = IpAddr>,
    of: RecordType,
) -> Found {
    let addresses = BTreeSet::from_iter(addresses).into_iter();
    let records = addresses.map(|address| address_record(name, address));
    Found {
        answers: records.filter(|it| it.record_type() == of).collect(),
        additionals: Vec::new(),
    }
}

fn srv_records(name: &Name, service: &ResourceName, instances: &[InstanceRecord]) -> Found {
    let clamp = |value: u32| u16::try_from(value).unwrap_or(u16::MAX);
    let (mut found, mut targets) = (Found::default(), BTreeSet::new());
    for instance in instances.iter().take(INSTANCES_MAX) {
        let host = hexadecimal(instance.ip);
        let labels = [&*host, &service.name, &service.namespace, INSTANCES, ORIGIN];
        let target = Name::from_labels(labels.map(str::as_bytes));
        let (Some(port), Ok(target)) = (instance.port, target) else {
            continue;
        };
        if targets.insert(instance.ip) {
            found.additionals.push(address_record(&target, instance.ip));
        }
        let (priority, weight) = (clamp(instance.priority), clamp(instance.weight));
        let data = RData::SRV(SRV::new(priority, weight, port, target));
        (found.answers).push(Record::from_rdata(name.clone(), TTL, data));
    }
    found
}
