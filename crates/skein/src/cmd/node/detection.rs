//! Chooses the host that a node with the built-in CA advertises at a start.
//!
//! A host that was given stays. One that was detected is detected again, from the route towards the
//! servers.

use std::net::{IpAddr, UdpSocket};

use mesh_identity::{Profile, Trust};
use model::{Host, HostPort};
use node::{AddressFlags, AdvertisedHost};

use super::advertised::host_of_flags;

/// The host, and what the operator should know about it.
#[derive(Default)]
pub(super) struct Choice {
    pub(super) advertised: Option<AdvertisedHost>,
    pub(super) notice: Option<String>,
}

impl Choice {
    fn new(host: Host, is_detected: bool, notice: Option<String>) -> Self {
        Self {
            advertised: Some(AdvertisedHost { host, is_detected }),
            notice,
        }
    }
}

/// `given` are the addresses from `--server`.
pub(super) fn choose(
    flags: &AddressFlags,
    profile: &Profile,
    trust: &Trust,
    given: &[HostPort],
) -> Choice {
    let remembered = profile
        .advertise
        .as_ref()
        .and_then(|host| host.parse().ok());
    let is_given = profile.is_advertise_detected == Some(false) || host_of_flags(flags).is_some();
    let previous = match flags.advertise.clone().or(remembered) {
        Some(Host::Ip(ip)) if !is_given && !ip.is_loopback() => ip,
        Some(host) => return Choice::new(host, false, None),
        // It was restored before its machine had a route.
        None if profile.is_advertise_detected == Some(true) && !is_given => {
            let routed = node::default_route_ip().map(Host::Ip);
            return routed.map_or_else(Choice::default, |host| Choice::new(host, true, None));
        }
        // A node that has adopted the built-in CA keeps the defaults that it had.
        None => return Choice::default(),
    };
    let others = trust
        .servers
        .iter()
        .filter(|server| server.id != profile.id);
    let mut servers: Vec<_> = others
        .filter_map(|it| it.addresses.gossip.clone())
        .collect();
    servers.extend_from_slice(given);
    // A lone server keeps an address that it still has, and otherwise stays in its network.
    let own = || node::ip_towards(&[Host::Ip(previous).with_port(0)]);
    let kept = || Some(previous).filter(|ip| is_local(*ip));
    let current = node::ip_towards(&servers)
        .or_else(kept)
        .or_else(own)
        .or_else(node::default_route_ip);
    decide(
        previous,
        current.unwrap_or(previous),
        profile.is_advertise_detected.is_some(),
        is_local(previous),
    )
}

/// Version 0.2 did not record whether it had detected the address. One that differs from the route
/// may be the outside of a NAT, so it stays.
fn decide(
    previous: IpAddr,
    current: IpAddr,
    was_detected: bool,
    is_previous_local: bool,
) -> Choice {
    if current == previous {
        return Choice::new(Host::Ip(current), true, None);
    }
    if was_detected {
        let notice = format!("this machine's address has changed from {previous} to {current}");
        return Choice::new(Host::Ip(current), true, Some(notice));
    }
    let notice = format!(
        "this node advertises {previous}, which is not an address of this machine; if it has \
         moved, start it once with --advertise {current}"
    );
    Choice::new(
        Host::Ip(previous),
        false,
        Some(notice).filter(|_| !is_previous_local),
    )
}

fn is_local(ip: IpAddr) -> bool {
    UdpSocket::bind((ip, 0)).is_ok()
}
