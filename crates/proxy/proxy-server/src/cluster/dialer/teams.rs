//! What the config of each team may reach on this machine.
//!
//! Admission has checked the addresses that the config spells out. This check is for those that a
//! name resolves to, that were registered, or that the machine has besides its advertised ones.

use std::collections::{BTreeMap, BTreeSet};
use std::net::SocketAddr;
use std::sync::Arc;

use proxy_config::Address;
use proxy_config::compiled::{CompiledConfig, is_machine_local, socket_addresses};

use super::claims::destination;
use super::socket::is_own_address;

/// By the namespaces that the Defaults list.
pub(super) type Teams = BTreeMap<Arc<str>, Arc<Permitted>>;

/// The granted addresses of one namespace, and those that its config names.
#[derive(Debug, Default, PartialEq, Eq)]
pub(super) struct Permitted {
    addresses: BTreeSet<SocketAddr>,
    sockets: BTreeSet<Arc<str>>,
}

pub(super) fn teams_of(config: &CompiledConfig) -> Teams {
    let mut teams = BTreeMap::<Arc<str>, Permitted>::new();
    for grant in &config.defaults.grants {
        let team = teams.entry(grant.name.as_str().into()).or_default();
        team.add(&grant.node_upstreams);
    }
    if !teams.is_empty() {
        for (id, addresses) in &config.node_upstreams {
            if let Some(team) = teams.get_mut(&id.name.namespace) {
                team.add(addresses);
            }
        }
    }
    let teams = teams.into_iter();
    teams.map(|(name, it)| (name, Arc::new(it))).collect()
}

impl Permitted {
    /// Whether the team may connect to the Unix socket at the path `socket`, or else to `address`.
    pub(super) fn allows(&self, address: SocketAddr, socket: Option<&str>) -> bool {
        if let Some(path) = socket {
            return self.sockets.contains(path);
        }
        let address = SocketAddr::new(destination(address), address.port());
        self.addresses.contains(&address)
            || !(is_machine_local(address.ip()) || is_own_address(address))
    }

    fn add(&mut self, addresses: &[Address]) {
        for address in addresses {
            self.addresses.extend(socket_addresses(address));
            self.sockets.extend(address.socket().cloned());
        }
    }
}
