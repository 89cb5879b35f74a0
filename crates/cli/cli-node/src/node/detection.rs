//! Chooses the host that a node with the built-in CA advertises at a start.
//!
//! A host that was given stays. One that was detected is detected again, from the route towards the
//! servers.

mod legacy;

use std::net::IpAddr;

use mesh_identity::{Profile, Trust};
use model::{Host, HostPort};
use node_base::options::addresses::AddressFlags;
use node_base::options::fleet::AdvertisedHost;

use super::advertised::host_of_flags;
use super::machine;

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
    let remembered: Option<Host> = profile
        .advertise
        .as_ref()
        .and_then(|host| host.parse().ok());
    let is_given = profile.is_advertise_detected == Some(false) || host_of_flags(flags).is_some();
    let previous = match flags.advertise.clone().or_else(|| remembered.clone()) {
        Some(Host::Ip(ip)) if !is_given && !ip.is_loopback() => ip,
        Some(host) => {
            let is_new = remembered.as_ref() != Some(&host);
            let notice = is_new.then(|| machine::nat_or_mistake(&host)).flatten();
            return Choice::new(host, false, notice);
        }
        // It was restored before its machine had a route.
        None if profile.is_advertise_detected == Some(true) && !is_given => {
            let routed = node_base::net::routes::default_route_ip().map(Host::Ip);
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
    let own = || node_base::net::routes::ip_towards(&[Host::Ip(previous).with_port(0)]);
    let is_previous_local = node_base::net::routes::is_local_ip(previous);
    let current = node_base::net::routes::ip_towards(&servers)
        .or_else(|| is_previous_local.then_some(previous))
        .or_else(own)
        .or_else(node_base::net::routes::default_route_ip)
        .unwrap_or(previous);
    let routes = Routes {
        previous,
        current,
        is_previous_local,
        was_off_default: profile.is_off_default_route,
        is_on_default: node_base::net::routes::is_on_default_route(current) == Some(true),
    };
    match profile.is_advertise_detected {
        Some(_) => routes.detect_again(),
        None => legacy::choose(routes),
    }
}

/// The address of the last start, and the one that the routes suggest now.
#[derive(Clone, Copy)]
struct Routes {
    previous: IpAddr,
    current: IpAddr,
    is_previous_local: bool,
    was_off_default: bool,
    is_on_default: bool,
}

impl Routes {
    fn detect_again(self) -> Choice {
        let Self {
            previous, current, ..
        } = self;
        // While a tunnel or a second interface is not up yet, the default route leads everywhere.
        let is_guess = self.is_on_default && (self.was_off_default || self.is_previous_local);
        if current == previous || is_guess {
            return Choice::new(Host::Ip(previous), true, None);
        }
        let notice = format!("this machine's address has changed from {previous} to {current}");
        Choice::new(Host::Ip(current), true, Some(notice))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_moved_machine_takes_its_new_address_but_one_with_a_late_tunnel_or_a_nat_does_not() {
        let (previous, current) = ([10, 9, 0, 2].into(), [192, 168, 5, 2].into());
        let moved = Routes {
            previous,
            current,
            is_previous_local: false,
            was_off_default: false,
            is_on_default: true,
        };
        let late_tunnel = Routes {
            was_off_default: true,
            ..moved
        };
        let unchanged = Routes {
            current: previous,
            is_previous_local: true,
            ..moved
        };
        for (choice, ip, is_detected) in [
            (moved.detect_again(), current, true),
            (late_tunnel.detect_again(), previous, true),
            (
                Routes {
                    is_on_default: false,
                    ..late_tunnel
                }
                .detect_again(),
                current,
                true,
            ),
            (
                Routes {
                    is_previous_local: true,
                    ..moved
                }
                .detect_again(),
                previous,
                true,
            ),
            (legacy::choose(moved), previous, false),
            (legacy::choose(unchanged), previous, true),
        ] {
            assert_eq!(
                choice.advertised,
                Some(AdvertisedHost {
                    host: Host::Ip(ip),
                    is_detected
                })
            );
        }
    }
}
