//! The endpoints of a cluster: static ones, and those discovered by DNS or registration.

use std::borrow::Cow;
use std::collections::BTreeMap;
use std::fmt;
use std::net::SocketAddr;
use std::sync::Arc;

use schemars::JsonSchema;
use serde::de::value::MapAccessDeserializer;
use serde::de::{Error, MapAccess, Visitor};
use serde::{Deserialize, Deserializer, Serialize, Serializer};

use crate::kind::cluster::dns_family::{AddressCounts, DnsFamily};
use crate::kind::cluster::instance::{Instance, LocalPort, location, sole_offer};
use crate::validation::Validator;
use crate::value::address::Address;
use crate::value::dns_name::DnsName;
use crate::value::labels::Labels;
use crate::value::name::{Name, Reference, ResourceName};
use crate::value::{default_one, is_default, is_one};

/// The lowest priority level, as in Envoy.
pub(crate) const PRIORITY_MAX: u32 = 127;

/// One endpoint.
#[derive(Debug, Clone, PartialEq, Eq, JsonSchema)]
#[schemars(untagged)]
pub enum EndpointSpec {
    /// Only the address.
    Address(Address),
    /// The long form.
    Fields(EndpointFields),
}

impl EndpointSpec {
    /// The address.
    pub fn address(&self) -> &Address {
        match self {
            Self::Address(address) => address,
            Self::Fields(fields) => &fields.address,
        }
    }

    /// The labels, if any.
    pub fn labels(&self) -> Option<&BTreeMap<String, String>> {
        match self {
            Self::Address(_) => None,
            Self::Fields(fields) => Some(&fields.labels),
        }
    }
}

impl Serialize for EndpointSpec {
    fn serialize<S: Serializer>(&self, out: S) -> Result<S::Ok, S::Error> {
        match self {
            Self::Address(address) => address.serialize(out),
            Self::Fields(fields) => fields.serialize(out),
        }
    }
}

impl<'de> Deserialize<'de> for EndpointSpec {
    fn deserialize<D: Deserializer<'de>>(input: D) -> Result<Self, D::Error> {
        struct ShortOrLong;

        impl<'de> Visitor<'de> for ShortOrLong {
            type Value = EndpointSpec;

            fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
                f.write_str("an address or a map with address, weight, zone, priority and labels")
            }

            fn visit_str<E: Error>(self, text: &str) -> Result<EndpointSpec, E> {
                text.parse().map(EndpointSpec::Address).map_err(E::custom)
            }

            fn visit_map<A: MapAccess<'de>>(self, input: A) -> Result<EndpointSpec, A::Error> {
                let fields = EndpointFields::deserialize(MapAccessDeserializer::new(input))?;
                // Canonicalize to the short form where possible.
                Ok(match fields {
                    EndpointFields {
                        address,
                        weight: 1,
                        zone: None,
                        priority: 0,
                        ref labels,
                    } if labels.is_empty() => EndpointSpec::Address(address),
                    fields => EndpointSpec::Fields(fields),
                })
            }
        }

        input.deserialize_any(ShortOrLong)
    }
}

/// The long form of an endpoint.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
pub struct EndpointFields {
    /// The endpoint's address.
    pub address: Address,
    /// The relative weight. For a host name, the weight of each of its addresses. SRV records have
    /// their own weights.
    ///
    /// Default: `1`.
    #[serde(default = "default_one", skip_serializing_if = "is_one")]
    pub weight: u32,
    /// The endpoint's zone.
    ///
    /// Default: none.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub zone: Option<Name>,
    /// The priority level, 0 to 127. 0 is preferred; a higher level gets only the traffic that
    /// lower levels are not healthy enough for. The priorities of SRV records are ranked from 0 and
    /// added to this.
    ///
    /// Default: `0`.
    #[serde(default, skip_serializing_if = "is_default")]
    pub priority: u32,
    /// Labels for `subsets`, such as `{ version: v2 }`.
    ///
    /// Default: none.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub labels: BTreeMap<String, String>,
}

impl EndpointSpec {
    pub(super) fn validate_all(endpoints: &[Self], at: Validator<'_>) {
        at.unique(endpoints.iter().map(Self::address));
        for (index, endpoint) in endpoints.iter().enumerate() {
            if let Self::Fields(fields) = endpoint {
                fields.validate(at.item(index));
            }
        }
    }

    /// The static endpoint; `None` for a DNS name.
    pub(super) fn compile(&self) -> Option<Endpoint> {
        let EndpointFields {
            address,
            weight,
            zone,
            priority,
            labels,
        } = &*self.long_form();
        Some(Endpoint {
            address: address.identity()?,
            socket: address.socket().cloned(),
            weight: *weight,
            zone: zone.as_ref().map(|zone| zone.shared().clone()),
            priority: *priority,
            labels: labels.into(),
            hostname: None,
            source: EndpointSource::Config,
            instance: None,
        })
    }

    /// The lookup for a DNS name; `None` for a static endpoint.
    fn lookup(&self, family: DnsFamily) -> Option<EndpointLookup> {
        let EndpointFields {
            address,
            weight,
            zone,
            priority,
            labels,
        } = &*self.long_form();
        Some(EndpointLookup {
            origin: DiscoveryTarget::Name(address.name()?.clone()),
            family,
            weight: *weight,
            priority: *priority,
            zone: zone.as_ref().map(|zone| zone.shared().clone()),
            labels: labels.into(),
        })
    }

    fn long_form(&self) -> Cow<'_, EndpointFields> {
        match self {
            Self::Fields(fields) => Cow::Borrowed(fields),
            Self::Address(address) => Cow::Owned(EndpointFields {
                address: address.clone(),
                weight: 1,
                zone: None,
                priority: 0,
                labels: BTreeMap::new(),
            }),
        }
    }
}

impl EndpointFields {
    fn validate(&self, at: Validator<'_>) {
        let Self {
            address,
            weight,
            zone: _,
            priority,
            labels,
        } = self;
        at.field("weight").nonzero(Some(*weight));
        at.field("weight").reject_if(
            *weight > 1 && matches!(address.name(), Some(DnsName::Service(_))),
            "SRV records have their own weights; remove this field",
        );
        at.field("priority")
            .in_range(Some(*priority), 0..=PRIORITY_MAX);
        at.field("labels").label_names(labels);
    }
}

/// One upstream address.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Endpoint {
    /// The address. A Unix socket and an instance have a synthetic one that identifies them.
    pub address: SocketAddr,
    /// The path, if the endpoint is a Unix socket.
    pub socket: Option<Arc<str>>,
    /// The relative weight; at least 1.
    pub weight: u32,
    /// The endpoint's zone.
    pub zone: Option<Arc<str>>,
    /// The priority level. 0 is preferred; higher levels take the traffic that lower ones cannot.
    pub priority: u32,
    /// Labels for subset load balancing.
    pub labels: Labels,
    /// The hostname, if any, used for SNI and certificate verification.
    pub hostname: Option<Arc<str>>,
    /// How the endpoint became known.
    pub source: EndpointSource,
    /// Set if the endpoint is an instance of a Service, which is reached through its node.
    pub instance: Option<Arc<Instance>>,
}

impl Endpoint {
    /// An instance of this node, for its Service's local cluster; `None` for a DNS name.
    pub fn local_instance(id: &Arc<str>, address: &Address) -> Option<Self> {
        let port = LocalPort {
            id: id.clone(),
            instance: address.identity()?,
            offers: [sole_offer(address)].into(),
            index: 0,
        };
        Self::local_port(port, address)
    }

    /// The same for one of several ports of an instance.
    pub fn local_port(port: LocalPort, address: &Address) -> Option<Self> {
        Some(Self {
            address: address.identity()?,
            socket: address.socket().cloned(),
            weight: 1,
            zone: None,
            priority: 0,
            labels: Labels::default(),
            hostname: None,
            source: EndpointSource::Local(Arc::new(port)),
            instance: None,
        })
    }

    /// The address or socket path, for display. That of an instance follows its node's name.
    pub fn label(&self) -> String {
        match (&self.instance, &self.socket) {
            (Some(instance), _) => format!("{}/{}", instance.node, instance.location()),
            (None, Some(path)) => format!("unix:{path}"),
            (None, None) => location(self.address),
        }
    }
}

/// How an endpoint became known.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub enum EndpointSource {
    /// Listed in the config.
    #[default]
    Config,
    /// Registered with this id.
    Registered(Arc<str>),
    /// Offered by an instance of this node.
    Local(Arc<LocalPort>),
    /// Resolved from this DNS name.
    Resolved(DnsName),
    /// DNS, as one of the addresses of an SRV target, which share the weight of its record.
    SrvTarget {
        /// The name of the service.
        name: DnsName,
        /// The number of addresses that share the weight.
        addresses: AddressCounts,
    },
}

impl fmt::Display for EndpointSource {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Config => f.write_str("static"),
            Self::Registered(id) => write!(f, "registered as {id}"),
            Self::Local(port) => write!(f, "registered as {}", port.id),
            Self::Resolved(name) | Self::SrvTarget { name, .. } => {
                write!(f, "resolved from {name}")
            }
        }
    }
}

/// Something that resolves to endpoints.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub enum DiscoveryTarget {
    /// The endpoints registered for this service.
    Service(ResourceName),
    /// The endpoints that this DNS name resolves to.
    Name(DnsName),
    /// The instances of this Service that the node itself runs.
    LocalInstances(ResourceName),
}

impl fmt::Display for DiscoveryTarget {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Service(name) => write!(f, "service {name}"),
            Self::Name(name) => name.fmt(f),
            Self::LocalInstances(name) => write!(f, "local instances of {name}"),
        }
    }
}

/// A cluster's discovery target, with the settings for the endpoints found there.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct EndpointLookup {
    /// What is looked up.
    pub origin: DiscoveryTarget,
    /// The addresses of a DNS name that are used.
    pub family: DnsFamily,
    /// Multiplies each discovered weight.
    pub weight: u32,
    /// Added to each discovered priority.
    pub priority: u32,
    /// Overrides the discovered zone.
    pub zone: Option<Arc<str>>,
    /// Overrides the discovered labels, unless empty.
    pub labels: Labels,
}

impl EndpointLookup {
    /// A lookup that uses the endpoints as discovered.
    pub fn unmodified(origin: DiscoveryTarget) -> Self {
        Self {
            origin,
            family: DnsFamily::All,
            weight: 1,
            priority: 0,
            zone: None,
            labels: Labels::default(),
        }
    }

    /// The endpoints that the cluster takes from what was `found`.
    pub(super) fn select(&self, found: &[Endpoint]) -> impl Iterator<Item = Endpoint> {
        let addresses = found.iter().map(|endpoint| endpoint.address);
        let of_name = addresses.fold(AddressCounts::default(), AddressCounts::with);
        found.iter().filter_map(move |found| {
            let mut endpoint = self.endpoint(found);
            let used = match &mut endpoint.source {
                // Each target is a host of its own, and keeps its whole weight.
                EndpointSource::SrvTarget { addresses, .. } => {
                    *addresses = self.family.select(*addresses);
                    *addresses
                }
                _ => self.family.select(of_name),
            };
            used.has_family_of(found.address).then_some(endpoint)
        })
    }

    fn endpoint(&self, found: &Endpoint) -> Endpoint {
        let mut endpoint = found.clone();
        endpoint.weight = endpoint.weight.saturating_mul(self.weight);
        endpoint.priority = (endpoint.priority + self.priority).min(PRIORITY_MAX);
        if self.zone.is_some() {
            endpoint.zone.clone_from(&self.zone);
        }
        if !self.labels.is_empty() {
            endpoint.labels = self.labels.clone();
        }
        endpoint
    }
}

impl EndpointLookup {
    /// The lookups of a cluster in `namespace`: its service first, then its DNS names.
    pub(super) fn all(
        service: Option<&Reference>,
        endpoints: &[EndpointSpec],
        family: DnsFamily,
        namespace: &Arc<str>,
    ) -> Box<[Self]> {
        let service = service.map(|service| DiscoveryTarget::Service(service.resolve(namespace)));
        let names = endpoints.iter().filter_map(|spec| spec.lookup(family));
        service
            .map(Self::unmodified)
            .into_iter()
            .chain(names)
            .collect()
    }
}

impl fmt::Display for EndpointLookup {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self.family {
            DnsFamily::All => self.origin.fmt(f),
            family => write!(f, "{} ({})", self.origin, family.as_str()),
        }
    }
}
