//! What an administrator lets the writers of one namespace use outside it.

use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr};

use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

use crate::validation::Validator;
use crate::value::address::Address;
use crate::value::dns_name::DnsName;
use crate::value::host::Authority;
use crate::value::name::Name;

/// A namespace whose writers are limited to it, and what they may use outside it.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
pub struct GrantSpec {
    /// The namespace.
    pub name: Name,
    /// The ports that its Listeners may bind.
    ///
    /// Default: none.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub ports: Vec<u16>,
    /// The addresses on the nodes themselves that it may connect to, and those of its static
    /// instances: `ip:port`, `localhost:port` or `unix:/path`.
    ///
    /// Default: none.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub node_upstreams: Vec<Address>,
    /// The domains that it may serve although they overlap those of another namespace. A pattern
    /// includes the domains that it matches.
    ///
    /// Default: none.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub hosts: Vec<Authority>,
    /// The filters of other namespaces' Listeners that its routes may list in `skip_filters`.
    ///
    /// Default: none.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub skip_filters: Vec<Name>,
    /// `false` treats the namespace as if it had never been listed. Removing the entry does not.
    ///
    /// Default: `true`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub restricted: Option<bool>,
}

impl GrantSpec {
    /// An entry that grants nothing.
    pub(crate) fn bare(name: Name) -> Self {
        Self {
            name,
            ports: Vec::new(),
            node_upstreams: Vec::new(),
            hosts: Vec::new(),
            skip_filters: Vec::new(),
            restricted: None,
        }
    }

    pub(crate) fn is_restricted(&self) -> bool {
        self.restricted != Some(false)
    }

    pub(crate) fn validate_all(all: &[Self], at: Validator<'_>) {
        at.unique(all.iter().map(|it| &it.name));
        for (index, grant) in all.iter().enumerate() {
            let at = at.item(index);
            at.field("name").reject_if(
                grant.name == Name::default(),
                "the writers of `default` control the whole mesh; give the team another namespace",
            );
            let lifted = Self {
                restricted: Some(false),
                ..Self::bare(grant.name.clone())
            };
            at.field("restricted").reject_if(
                !grant.is_restricted() && *grant != lifted,
                "grants apply only to a restricted namespace; remove them or this field",
            );
            let mut names = grant.node_upstreams.iter().filter_map(Address::name);
            at.field("node_upstreams").reject_if(
                names.any(|it| !is_localhost(it)),
                "a name can resolve to anything; list its addresses",
            );
        }
    }

    /// Whether it lists the socket, or an IP address and port that `address` stands for.
    pub(crate) fn allows_upstream(&self, address: &Address) -> bool {
        let own = socket_addresses(address);
        let is_same = |it: &Address| socket_addresses(it).iter().any(|it| own.contains(it));
        (self.node_upstreams.iter()).any(|it| it == address || is_same(it))
    }

    /// The fields in which `old` granted something that this does not.
    pub(crate) fn lost_since(&self, old: &Self) -> Vec<&'static str> {
        let ports = old.ports.iter().all(|it| self.ports.contains(it));
        let upstreams = old.node_upstreams.iter().all(|it| self.allows_upstream(it));
        let hosts = old.hosts.iter().all(|it| self.allows_host(it));
        let filters = (old.skip_filters.iter()).all(|it| self.skip_filters.contains(it));
        let fields = [
            ("`ports`", ports),
            ("`node_upstreams`", upstreams),
            ("`hosts`", hosts),
            ("`skip_filters`", filters),
        ];
        let lost = fields.into_iter().filter(|(_, is_kept)| !is_kept);
        lost.map(|(field, _)| field).collect()
    }

    pub(crate) fn allows_host(&self, domain: &Authority) -> bool {
        self.hosts.iter().any(|it| it.covers(domain))
    }
}

/// Whether a connection to `ip` reaches the machine itself, or a service that trusts it for its
/// place, such as a cloud's metadata server.
pub fn is_machine_local(ip: IpAddr) -> bool {
    match ip.to_canonical() {
        IpAddr::V4(ip) => ip.is_loopback() || ip.is_link_local() || ip.octets()[0] == 0,
        IpAddr::V6(ip) => ip.is_loopback() || ip.is_unicast_link_local() || ip.is_unspecified(),
    }
}

/// The IP addresses and ports that `address` is known to stand for, without a look-up.
pub fn socket_addresses(address: &Address) -> Vec<SocketAddr> {
    match address {
        Address::Ip(it) => vec![(it.ip().to_canonical(), it.port()).into()],
        Address::Name(name @ DnsName::Host { port, .. }) if is_localhost(name) => vec![
            (Ipv4Addr::LOCALHOST, *port).into(),
            (Ipv6Addr::LOCALHOST, *port).into(),
        ],
        Address::Name(_) | Address::Unix(_) => Vec::new(),
    }
}

fn is_localhost(name: &DnsName) -> bool {
    matches!(name, DnsName::Host { .. }) && name.hostname() == "localhost"
}
