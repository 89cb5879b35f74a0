//! The static instances of a Service: processes that `skein run` does not start.

use std::collections::{BTreeMap, HashSet};
use std::net::{Ipv4Addr, SocketAddr};
use std::sync::Arc;

use model::NodeName;
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

use super::port::{DeclaredPort, PortName};
use crate::kind::Spec;
use crate::kind::dependency::{Claim, ClaimKey};
use crate::kind::resource::Resource;
use crate::validation::Validator;
use crate::value::address::Address;
use crate::value::labels::Labels;
use crate::value::selector::{NodeSelector, may_overlap};
use crate::value::service_host::is_dns_label;
use crate::value::{default_one, is_one};

const INSTANCES_MAX: usize = 1000;
/// The labels become part of a registration, whose size is limited.
const LABEL_BYTES_MAX: usize = 2048;

/// An instance that runs without `skein run`, such as a systemd unit or a database.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
pub struct StaticInstanceSpec {
    /// Where the instance listens, as seen from its node: `ip:port` or `unix:/path`. The node
    /// connects to it in plaintext, so prefer a loopback address or a socket. It gets the calls to
    /// the default port.
    pub address: Address,
    /// The numbers that it listens on for the other ports, such as `{ admin: 9001 }`: at the IP
    /// address of `address`, or at 127.0.0.1 if that is a socket.
    ///
    /// Default: each port's `target`, or none if `address` is a socket.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    #[schemars(with = "BTreeMap<String, u16>")]
    pub ports: BTreeMap<PortName, u16>,
    /// Its name in `NAME.SERVICE.NAMESPACE.instances.skein`.
    ///
    /// Default: the node's name, numbered from the second instance on.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub name: Option<String>,
    /// The node that runs the instance.
    ///
    /// Default: every node that the Service's `nodes` selects.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schemars(with = "Option<String>")]
    pub node: Option<NodeName>,
    /// Labels for routes that select a `subset`, such as `{ version: v2 }`.
    ///
    /// Default: none.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub labels: BTreeMap<String, String>,
    /// The relative weight.
    ///
    /// Default: `1`.
    #[serde(default = "default_one", skip_serializing_if = "is_one")]
    pub weight: u32,
}

/// A compiled static instance.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct StaticInstance {
    /// An IP address and port, or a Unix socket.
    pub address: Address,
    /// Where it listens for each named port that it serves.
    pub ports: Vec<(Arc<str>, Address)>,
    /// Its name, unless that is the name of its node.
    pub name: Option<Arc<str>>,
    /// The node that runs it; `None` for every node that may run the Service.
    pub node: Option<NodeName>,
    /// Labels for subset load balancing.
    pub labels: Labels,
    /// The relative weight; at least 1.
    pub weight: u32,
}

impl StaticInstanceSpec {
    /// `nodes` is the Service's selector.
    pub(super) fn validate_all(
        all: &[Self],
        nodes: Option<&NodeSelector>,
        declared: &[DeclaredPort],
        at: Validator<'_>,
    ) {
        at.max_entries(all.len(), INSTANCES_MAX, "omit `node`, or use `skein run`");
        let (mut places, mut addresses) = (HashSet::new(), HashSet::new());
        for (index, instance) in all.iter().enumerate() {
            instance.validate(nodes, declared, at.item(index));
            let (address, node) = (&instance.address, instance.node.as_ref());
            let is_known = !addresses.insert(address);
            let overlaps = is_known && (node.is_none() || places.contains(&(address, None)));
            if !places.insert((address, node)) || overlaps {
                at.item(index).reject_duplicate(address);
            }
        }
    }

    fn validate(&self, nodes: Option<&NodeSelector>, declared: &[DeclaredPort], at: Validator<'_>) {
        let Self {
            address,
            ports,
            name,
            node,
            labels,
            weight,
        } = self;
        at.field("address").reject_if(
            address.name().is_some(),
            "an instance cannot be a DNS name; write ip:port such as 127.0.0.1:8000, or unix:/path",
        );
        if let (Some(node), Some(NodeSelector::Names(names))) = (node, nodes) {
            at.field("node").reject_if(
                !names.contains(node),
                format_args!("`{node}` may not run this Service; add it to `nodes`"),
            );
        }
        for (name, number) in ports {
            let is_other = declared[1..]
                .iter()
                .any(|it| it.selector.name.as_ref() == Some(&name.0));
            at.field("ports").reject_if(
                !is_other,
                format_args!("`{name}` is the default port or no port of the Service; remove it"),
            );
            at.field("ports").in_range(Some(*number), 1..=u16::MAX);
        }
        at.field("name").reject_if(
            !name.as_deref().is_none_or(is_dns_label),
            "an instance's name is part of a host name; use lower-case letters, digits and `-`",
        );
        at.field("labels").label_names(labels);
        let sizes = labels.iter().map(|(name, value)| name.len() + value.len());
        at.field("labels").reject_if(
            sizes.sum::<usize>() > LABEL_BYTES_MAX,
            format_args!("more than {LABEL_BYTES_MAX} bytes; remove or shorten some"),
        );
        at.field("weight").nonzero(Some(*weight));
    }

    pub(super) fn claims(all: &[Self]) -> Vec<Claim<'_>> {
        let claims = all.iter().enumerate().map(|(index, instance)| Claim {
            key: ClaimKey::Instance(instance.address.clone()),
            path: format!("instances[{index}].address"),
            conflict: Box::new(move |service, other| instance.check_shared(service, other)),
        });
        claims.collect()
    }

    /// A second Service for an instance would let callers reach it under another namespace's
    /// policy.
    fn check_shared(&self, service: &Resource, other: &Resource) -> Option<String> {
        let Spec::Service(spec) = &other.spec else {
            return None;
        };
        let nodes = [service, other].map(|it| it.metadata.nodes.as_ref());
        let is_shared = service.namespace() != other.namespace()
            && spec.instances.iter().any(|it| self.collides(it, nodes));
        is_shared.then(|| {
            format!(
                "`{}` may be an instance of {}, in another namespace; use another address, or \
                 give each instance its `node`",
                self.address,
                other.id()
            )
        })
    }

    /// Whether both lead to the same listener. `nodes` has the selectors of their Services.
    fn collides(&self, other: &Self, nodes: [Option<&NodeSelector>; 2]) -> bool {
        if self.address != other.address {
            return false;
        }
        let is_remote = matches!(&self.address, Address::Ip(address)
            if !address.ip().to_canonical().is_loopback() && !address.ip().is_unspecified());
        let named = |it: &Self| {
            it.node
                .clone()
                .map(|node| NodeSelector::Names([node].into()))
        };
        let (ours, theirs) = (named(self), named(other));
        is_remote || may_overlap(ours.as_ref().or(nodes[0]), theirs.as_ref().or(nodes[1]))
    }

    pub(crate) fn compile(&self, declared: &[DeclaredPort]) -> StaticInstance {
        let Self {
            address,
            ports,
            name,
            node,
            labels,
            weight,
        } = self;
        let locate = |(index, port): (usize, &DeclaredPort)| {
            let name = port.selector.name.clone()?;
            let own = ports.get(&PortName(name.clone())).copied();
            let address = match address {
                _ if index == 0 => address.clone(),
                Address::Ip(first) => {
                    let mut other = *first;
                    other.set_port(own.or(port.selector.target)?);
                    Address::Ip(other)
                }
                _ => Address::Ip(SocketAddr::from((Ipv4Addr::LOCALHOST, own?))),
            };
            Some((name, address))
        };
        StaticInstance {
            address: address.clone(),
            ports: declared.iter().enumerate().filter_map(locate).collect(),
            name: name.as_deref().map(Arc::from),
            node: node.clone(),
            labels: labels.into(),
            weight: *weight,
        }
    }
}
