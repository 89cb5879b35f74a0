//! Validates the request that opens a session.

use std::collections::BTreeSet;
use std::net::{IpAddr, SocketAddr};
use std::os::fd::OwnedFd;
use std::sync::Arc;

use proxy_config::compiled::{ResourceName, is_dns_label, is_workload_ip};
use service_local::protocol::{Instance, Listen, Open};

const MAX_WORKLOAD_ID_BYTES: usize = 128;
/// The main one, and one for each port that a Service can have.
const MAX_OFFERS: usize = 17;

/// A port or a path that an instance offers.
#[derive(Debug, PartialEq, Eq)]
pub(super) struct Offer {
    pub(super) name: Option<Arc<str>>,
    pub(super) listen: Listen,
}

/// The offers of `instance`. The first is its main one, which always exists.
pub(super) fn offers(instance: &Instance) -> Vec<Offer> {
    let ports = instance.ports.iter().map(|port| Offer {
        name: port.name.as_deref().map(Into::into),
        listen: match instance.listen {
            Listen::Address(main) => Listen::Address(SocketAddr::new(main.ip(), port.number)),
            Listen::Port(_) | Listen::Unix(_) => Listen::Port(port.number),
        },
    });
    let (mut offers, others): (Vec<_>, Vec<_>) = ports.partition(|it| it.listen == instance.listen);
    offers.sort_by_key(|it| it.name.is_some());
    if offers.is_empty() {
        offers.push(Offer {
            name: None,
            listen: instance.listen.clone(),
        });
    }
    offers.extend(others);
    offers
}

/// Fails with the reason to refuse the session.
pub(super) fn validate(
    service: &ResourceName,
    open: &Open,
    descriptors: &[OwnedFd],
) -> Result<(), String> {
    if let Some(workload) = &open.workload {
        if workload.id.len() > MAX_WORKLOAD_ID_BYTES {
            return Err(format!(
                "a workload's id has at most {MAX_WORKLOAD_ID_BYTES} bytes"
            ));
        }
        if descriptors
            .iter()
            .any(|it| rustix::net::sockopt::socket_type(it).is_err())
        {
            return Err("a workload's descriptors must be sockets".to_owned());
        }
        let needs_machine = |it: &Instance| match it.listen {
            Listen::Port(_) => false,
            Listen::Unix(_) => !it.ports.is_empty(),
            Listen::Address(_) => true,
        };
        if open.instance.as_ref().is_some_and(needs_machine) {
            return Err("an isolated instance offers either ports or a Unix socket".to_owned());
        }
    }
    let problem = open
        .instance
        .as_ref()
        .and_then(|it| instance_problem(service, it));
    problem.map_or(Ok(()), |it| Err(format!("invalid instance: {it}")))
}

fn instance_problem(service: &ResourceName, instance: &Instance) -> Option<String> {
    match &instance.listen {
        Listen::Unix(path) if !path.is_absolute() => {
            return Some("the path of its socket is relative; pass an absolute one".to_owned());
        }
        Listen::Address(address) if !is_host(address.ip()) || address.port() == 0 => {
            return Some(format!(
                "{address} cannot be dialled; pass a port of one host, which is not link-local"
            ));
        }
        _ => {}
    }
    if offers(instance).len() > MAX_OFFERS {
        return Some(format!(
            "it offers more than {MAX_OFFERS} ports; remove some"
        ));
    }
    let port_names = || instance.ports.iter().filter_map(|it| it.name.as_ref());
    if let Some(name) = port_names()
        .chain(&instance.name)
        .find(|it| !is_dns_label(it))
    {
        return Some(format!(
            "{name:?} is not a DNS label; use up to 63 lower-case letters, digits and hyphens"
        ));
    }
    let mut seen = BTreeSet::new();
    if let Some(name) = port_names().find(|it| !seen.insert(*it)) {
        return Some(format!("two ports are named {name}; remove one"));
    }
    let key = proxy_config::registration_key(service, "instance");
    let value = serde_json::json!({
        "address": "127.0.0.1:1",
        "labels": instance.labels,
        "weight": instance.weight,
    });
    let diagnostic = proxy_config::check_registration(key.as_bytes(), value.to_string().as_bytes());
    diagnostic.map(|diagnostic| format!("{}; {}", diagnostic.message, diagnostic.remedy))
}

fn is_host(ip: IpAddr) -> bool {
    let ip = ip.to_canonical();
    let is_special = match ip {
        IpAddr::V4(ip) => ip.is_link_local() || ip.is_broadcast(),
        IpAddr::V6(ip) => ip.is_unicast_link_local(),
    };
    !(is_special || ip.is_unspecified() || ip.is_multicast() || is_workload_ip(ip))
}

#[cfg(test)]
mod tests {
    use service_local::protocol::Port;

    use super::*;

    fn instance(address: &str, ports: &[(&str, u16)]) -> Instance {
        let port = |&(name, number): &(&str, u16)| Port {
            name: Some(name.to_owned()),
            number,
        };
        Instance {
            ports: ports.iter().map(port).collect(),
            ..Instance::new(Listen::Address(address.parse().unwrap()))
        }
    }

    #[test]
    fn the_main_offer_is_first() {
        let listed = |ports| -> Vec<_> {
            let offers = offers(&instance("192.0.2.1:80", ports)).into_iter();
            offers
                .map(|it| format!("{}={}", it.name.unwrap_or_default(), it.listen))
                .collect()
        };
        assert_eq!(listed(&[("a", 81)]), ["=192.0.2.1:80", "a=192.0.2.1:81"]);
        assert_eq!(
            listed(&[("a", 81), ("b", 80)]),
            ["b=192.0.2.1:80", "a=192.0.2.1:81"]
        );
    }

    #[test]
    fn invalid_instances_are_refused() {
        let service = ResourceName {
            namespace: "default".into(),
            name: "api".into(),
        };
        assert_eq!(
            instance_problem(&service, &instance("192.0.2.1:80", &[("a", 81)])),
            None
        );
        for (bad, expected) in [
            (instance("0.0.0.0:80", &[]), "cannot be dialled"),
            (instance("[::ffff:0.0.0.0]:80", &[]), "cannot be dialled"),
            (instance("[fe80::1]:80", &[]), "cannot be dialled"),
            (instance("192.0.2.1:80", &[("a.b", 81)]), "DNS label"),
            (
                instance("192.0.2.1:80", &[("a", 81), ("a", 82)]),
                "two ports",
            ),
            (
                instance("192.0.2.1:80", &[("a", 81); MAX_OFFERS]),
                "more than",
            ),
        ] {
            assert!(
                instance_problem(&service, &bad).unwrap().contains(expected),
                "{bad:?}"
            );
        }
    }
}
