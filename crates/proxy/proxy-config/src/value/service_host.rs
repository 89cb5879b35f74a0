//! The host names of Services: `NAME.skein` in the default namespace, and `NAME.NAMESPACE.skein` in
//! any.

use crate::value::host::{Authority, Domain};
use crate::value::name::{DEFAULT_NAMESPACE, ResourceName};

/// The top-level domain of Services.
pub const SERVICE_DOMAIN: &str = "skein";
pub(crate) const LABEL_BYTES_MAX: usize = 63;

/// Whether `text` is one lower-case DNS label (RFC 1123, 2.1).
pub fn is_dns_label(text: &str) -> bool {
    let is_allowed = |byte: u8| matches!(byte, b'a'..=b'z' | b'0'..=b'9' | b'-');
    (1..=LABEL_BYTES_MAX).contains(&text.len())
        && text.bytes().all(is_allowed)
        && !text.starts_with('-')
        && !text.ends_with('-')
}

/// Whether a normalized host is under `.skein`.
pub fn is_service_domain(host: &str) -> bool {
    subdomain(host).is_some()
}

/// The Service that a normalized host names, whether or not it exists.
pub fn service_of_host(host: &str) -> Option<ResourceName> {
    let labels = subdomain(host)?;
    let (name, namespace) = labels
        .split_once('.')
        .unwrap_or((labels, DEFAULT_NAMESPACE));
    (is_dns_label(name) && is_dns_label(namespace)).then(|| ResourceName {
        namespace: namespace.into(),
        name: name.into(),
    })
}

/// What the SNI of a connection between nodes selects.
#[derive(Debug, PartialEq, Eq)]
pub struct InstanceHost<'a> {
    /// The instance's id.
    pub id: &'a str,
    /// Its Service.
    pub service: ResourceName,
    /// The number of a port of the Service; `None` for the default port.
    pub port: Option<u16>,
}

/// Reads the SNI of a connection between nodes: `[PORT.]ID.NAME.NAMESPACE.skein`.
pub fn parse_server_name(server_name: &str) -> Option<InstanceHost<'_>> {
    let mut labels = subdomain(server_name)?.rsplitn(4, '.');
    let mut label = || labels.next().filter(|it| is_dns_label(it));
    let service = ResourceName {
        namespace: label()?.into(),
        name: label()?.into(),
    };
    let id = label()?;
    let port = labels.next().map(str::parse).transpose().ok()?;
    Some(InstanceHost { id, service, port })
}

/// The host names of a Service, shortest first.
pub(crate) fn hosts_of(service: &ResourceName) -> impl Iterator<Item = String> + use<> {
    let ResourceName { namespace, name } = service;
    let short = (&**namespace == DEFAULT_NAMESPACE).then(|| format!("{name}.{SERVICE_DOMAIN}"));
    let full = format!("{name}.{namespace}.{SERVICE_DOMAIN}");
    short.into_iter().chain([full])
}

/// Whether every host that `domain` matches is under `.skein`.
pub(crate) fn is_service_pattern(domain: &Domain) -> bool {
    match domain {
        Domain::Exact(host) | Domain::Suffix(host) => is_service_domain(host),
        Domain::Prefix(_) | Domain::Any => false,
    }
}

/// The named port whose calls a virtual host with these domains routes. They all have the same.
pub(crate) fn routed_port(domains: &[Authority]) -> Option<u16> {
    domains
        .first()
        .filter(|it| is_service_pattern(&it.domain))?
        .port
}

fn subdomain(host: &str) -> Option<&str> {
    host.strip_suffix(SERVICE_DOMAIN)?.strip_suffix('.')
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_host_names_at_most_one_service() {
        let service = |host| service_of_host(host).map(|name| name.to_string());
        assert_eq!(service("api.skein").unwrap(), "api");
        assert_eq!(service("api.default.skein").unwrap(), "api");
        assert_eq!(service("api.shop.skein").unwrap(), "shop/api");
        for host in [
            "skein",
            ".skein",
            "apiskein",
            "a.b.c.skein",
            "a..skein",
            "a_b.skein",
        ] {
            assert_eq!(service(host), None, "{host}");
        }
    }

    #[test]
    fn a_server_name_has_an_id_a_name_and_a_namespace() {
        for (prefix, port) in [("", None), ("9000.", Some(9000))] {
            let text = format!("{prefix}i-1.api.shop.skein");
            let host = parse_server_name(&text).unwrap();
            assert_eq!(
                (host.id, &*host.service.to_string(), host.port),
                ("i-1", "shop/api", port)
            );
        }
        for name in [
            "i-1.api.skein",
            ".api.shop.skein",
            "a.b.c.d.skein",
            "65536.b.c.d.skein",
            "1.1.b.c.d.skein",
            "a.b.c.com",
            "",
        ] {
            assert_eq!(parse_server_name(name), None, "{name}");
        }
    }
}
