//! The description of an instance of this node, and the endpoints and registration that follow.

use std::collections::BTreeMap;
use std::net::{IpAddr, SocketAddr};
use std::sync::Arc;

use proxy_config::Address;
use proxy_config::compiled::{
    Endpoint, InstanceDetails, LocalPort, Offer, ResourceName, is_workload_ip, sole_offer,
};
use proxy_server::{AddressClaim, PortOwner, SocketSource};
use service_local::owner::{Client, of_client, of_listener};

use crate::ids::{slot_address, slot_in};
use crate::permission::LocalUser;

/// The most instances on one node.
pub(crate) const INSTANCES_MAX: usize = 1024;
/// The most space that an instance's labels take, so that one instance cannot make the node's
/// registration too large.
const LABEL_BYTES_MAX: usize = 1024;
/// What a label counts beyond its name and value.
const LABEL_OVERHEAD: usize = 8;
/// As many as a Service can have, besides the first.
const OTHER_PORTS_MAX: usize = 16;

/// An instance to add.
#[derive(Debug, Clone, PartialEq)]
pub struct InstanceSpec {
    pub service: ResourceName,
    /// Where its first port is dialled: an IP address or a Unix socket.
    pub address: Address,
    /// The path to dial in place of the Unix socket in `address`.
    pub(crate) pinned_socket: Option<Arc<str>>,
    /// The name under which the first port is offered.
    pub(crate) port_name: Option<Arc<str>>,
    /// The wildcard address that the first port is bound to, if it is.
    pub(crate) bound: Option<IpAddr>,
    pub(crate) other_ports: Vec<OfferedPort>,
    /// The ports that a workload will offer, including those on which it does not listen yet.
    pub(crate) declared_ports: Vec<Offer>,
    /// Distinguishes workloads with the same user, name, ports and labels. The table sets it.
    pub(crate) slot: u64,
    /// Its default name, unless that is the node's. The table sets it.
    pub(crate) numbered_name: Option<Arc<str>>,
    /// With a workload, only the port numbers of the addresses count.
    pub(crate) workload: Option<Workload>,
    /// The Unix user that runs it.
    pub(crate) user: LocalUser,
    /// See [`OfferedPort::owner`].
    pub(crate) port_owner: Option<u32>,
    pub name: Option<Arc<str>>,
    pub labels: BTreeMap<String, String>,
    /// Its release is on trial, and asks callers for calls.
    pub wants_calls: bool,
    pub(crate) weight: u32,
    /// It listens, and its holder finds it healthy. Otherwise it is unhealthy whatever its probe.
    pub(crate) is_ready: bool,
    /// `is_ready` is the whole verdict, unless the Service has a `probe`.
    pub(crate) skips_default_probe: bool,
}

/// A further port of an instance.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct OfferedPort {
    pub name: Option<Arc<str>>,
    pub address: Address,
    /// The wildcard address that it is bound to, if it is.
    pub(crate) bound: Option<IpAddr>,
    /// Each new connection requires that this user holds the port.
    pub(crate) owner: Option<u32>,
}

/// The network namespace that an instance runs in.
#[derive(Debug, Clone)]
pub(crate) struct Workload {
    /// Its holder keeps this across restarts of the node.
    pub(crate) id: Arc<str>,
    pub(crate) sockets: Arc<dyn SocketSource>,
}

impl PartialEq for Workload {
    fn eq(&self, other: &Self) -> bool {
        self.id == other.id && Arc::ptr_eq(&self.sockets, &other.sockets)
    }
}

/// Why an instance cannot be added.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum AddError {
    #[error("{0} is already an instance of this service; stop that one, or use another address")]
    Duplicate(Address),
    #[error("{0} is not a usable IP address or Unix socket")]
    Address(Address),
    #[error("this node already runs {INSTANCES_MAX} instances; use another node")]
    Full,
    #[error("the labels take more than {LABEL_BYTES_MAX} bytes; shorten them")]
    Labels,
    #[error("it has more ports than a Service can have; remove some")]
    Ports,
}

impl InstanceSpec {
    /// An instance with one port on the machine's network.
    pub fn new(service: ResourceName, address: Address, user: LocalUser) -> Self {
        Self {
            service,
            address,
            pinned_socket: None,
            port_name: None,
            bound: None,
            other_ports: Vec::new(),
            declared_ports: Vec::new(),
            slot: 0,
            numbered_name: None,
            workload: None,
            user,
            port_owner: None,
            name: None,
            labels: BTreeMap::new(),
            wants_calls: false,
            weight: 1,
            is_ready: true,
            skips_default_probe: false,
        }
    }

    /// The address in its registration, from which its id follows.
    pub(crate) fn registered_address(&self) -> Address {
        self.located(&self.address)
    }

    /// The name in its registration; `None` stands for the node's.
    pub(super) fn registered_name(&self) -> Option<&Arc<str>> {
        self.name.as_ref().or(self.numbered_name.as_ref())
    }

    /// The slot in which this workload would be registered with `address`, if there is one.
    pub(super) fn slot_of(&self, address: &Address) -> Option<u64> {
        let (Some(_), Address::Ip(SocketAddr::V6(socket))) = (&self.workload, address) else {
            return None;
        };
        let slot = slot_in(*socket.ip());
        (self.slot_address(slot) == IpAddr::V6(*socket.ip())).then_some(slot)
    }

    /// The labels in its registration, which include its details.
    pub(crate) fn registered_labels(&self) -> BTreeMap<String, String> {
        let is_plain = self.port_name.is_none() && self.other_ports.is_empty();
        let details = InstanceDetails {
            name: self.registered_name().cloned(),
            ports: if is_plain { Vec::new() } else { self.offers() },
            bound: self.bound,
        };
        let mut labels = self.labels.clone();
        details.write_labels(&mut labels);
        if self.wants_calls {
            let label = proxy_server::HostedInstance::TRIAL_LABEL;
            labels.insert(label.to_owned(), "true".to_owned());
        }
        labels
    }

    pub(super) fn offers(&self) -> Vec<Offer> {
        self.ports()
            .map(|port| Offer {
                name: port.name,
                ..sole_offer(&port.address)
            })
            .collect()
    }

    /// One endpoint for each of [`Self::offers`].
    pub(super) fn endpoints(&self, id: &Arc<str>) -> Result<Vec<Endpoint>, AddError> {
        self.check_size()?;
        let (offers, first) = (Arc::<[_]>::from(self.offers()), self.registered_address());
        let endpoint = |index, address: &Address| {
            let is_usable = match address {
                Address::Ip(address) => !is_workload_ip(address.ip()),
                _ => self.workload.is_none(),
            };
            let port = LocalPort {
                id: id.clone(),
                instance: first.identity()?,
                offers: offers.clone(),
                index,
            };
            let mut endpoint = Endpoint::local_port(port, &self.located(address))?;
            if *address == self.address {
                endpoint.socket = self.pinned_socket.clone().or(endpoint.socket);
            }
            is_usable.then_some(endpoint)
        };
        self.ports()
            .enumerate()
            .map(|(index, it)| endpoint(index, &it.address).ok_or(AddError::Address(it.address)))
            .collect()
    }

    /// What reserves its `endpoints` for its namespace. The config alone vouches for a static one.
    pub(super) fn claims(
        &self,
        endpoints: &[Endpoint],
        is_static: bool,
    ) -> impl Iterator<Item = AddressClaim> {
        self.ports()
            .zip(endpoints)
            .map(move |(port, endpoint)| AddressClaim {
                service: self.service.clone(),
                address: endpoint.address,
                socket: endpoint.socket.clone(),
                is_wildcard: port.bound.is_some() && self.workload.is_none(),
                is_verified: !is_static,
                source: self.workload.as_ref().map(|it| it.sockets.clone()),
                owner: port.owner.map(|uid| PortOwner {
                    uid,
                    of_listener: |address| Ok(of_listener(address)?.map(|it| it.uid)),
                    of_accepted: |server, client| match of_client(server, client)? {
                        Client::Open(owner) => Ok(Some(owner.uid)),
                        Client::Closed(_) | Client::NotFound => Ok(None),
                    },
                }),
            })
    }

    /// All its ports, starting with the first.
    pub fn ports(&self) -> impl Iterator<Item = OfferedPort> {
        let first = OfferedPort {
            name: self.port_name.clone(),
            address: self.address.clone(),
            bound: self.bound,
            owner: self.port_owner,
        };
        [first].into_iter().chain(self.other_ports.iter().cloned())
    }

    fn located(&self, address: &Address) -> Address {
        if self.workload.is_none() {
            return address.clone();
        }
        Address::Ip((self.slot_address(self.slot), sole_offer(address).number).into())
    }

    /// Covers everything by which callers select an instance. Registrations outlast an upgrade, so
    /// the description must stay the same in later releases.
    fn slot_address(&self, slot: u64) -> IpAddr {
        let ports = self.declared_ports.iter();
        let ports = Vec::from_iter(ports.map(|it| (it.name.as_deref(), it.number)));
        let description = serde_json::json!([self.name.as_deref(), ports, self.labels]);
        slot_address(&self.service, self.user.uid, &description.to_string(), slot)
    }

    fn check_size(&self) -> Result<(), AddError> {
        if self.other_ports.len() > OTHER_PORTS_MAX {
            return Err(AddError::Ports);
        }
        let size = |(name, value): (&String, &String)| name.len() + value.len() + LABEL_OVERHEAD;
        let fits = self.labels.iter().map(size).sum::<usize>() <= LABEL_BYTES_MAX;
        fits.then_some(()).ok_or(AddError::Labels)
    }
}
