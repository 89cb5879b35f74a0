//! The environment variables that send a command's HTTP requests to its node.

use std::net::{IpAddr, SocketAddr};

use nix::ifaddrs::getifaddrs;

/// The node does not forward to loopback and link-local addresses, so clients must connect there
/// directly. Many ignore CIDR entries, so those of cloud metadata services are listed too.
const NOT_FORWARDED: [&str; 10] = [
    "localhost",
    "127.0.0.1",
    "127.0.0.0/8",
    "::1",
    "0.0.0.0",
    "169.254.0.0/16",
    "169.254.169.254",
    "169.254.170.2",
    "169.254.170.23",
    "metadata.google.internal",
];
/// Keeps `no_proxy` short on a machine with many interfaces.
const MAX_OWN_ADDRESSES: usize = 64;

/// This machine's name and addresses, to which the node does not forward either.
pub(super) fn own_hosts() -> Vec<String> {
    let interfaces = getifaddrs().into_iter().flatten();
    let addresses = interfaces.filter_map(|interface| {
        let address = interface.address?;
        let v4 = address.as_sockaddr_in().map(|it| IpAddr::V4(it.ip()));
        let v6 = address.as_sockaddr_in6().map(|it| it.ip());
        let v6 = v6.filter(|ip| !ip.is_unicast_link_local()).map(IpAddr::V6);
        v4.or(v6).map(|ip| ip.to_string())
    });
    let mut hosts: Vec<String> = addresses.take(MAX_OWN_ADDRESSES).collect();
    let system = rustix::system::uname();
    hosts.push(system.nodename().to_string_lossy().into_owned());
    hosts
}

/// The variables to set, given the current ones. Clients differ in the case that they read.
///
/// `https_proxy` is left alone: service calls are `http://`, and other traffic should not depend on
/// the node.
pub(super) fn variables(
    proxy: SocketAddr,
    own_hosts: &[String],
    current: impl Fn(&str) -> Option<String>,
) -> Vec<(&'static str, String)> {
    let url = format!("http://{proxy}");
    let lists = ["no_proxy", "NO_PROXY"].map(|name| current(name).unwrap_or_default());
    let inherited = lists.iter().flat_map(|list| list.split([',', ' ']));
    let mut direct: Vec<&str> = Vec::new();
    let own_hosts = own_hosts.iter().map(String::as_str);
    for host in inherited.chain(NOT_FORWARDED).chain(own_hosts) {
        if !host.is_empty() && !covers_all_services(host) && !direct.contains(&host) {
            direct.push(host);
        }
    }
    let direct = direct.join(",");
    // Node.js ignores the other variables without this one.
    let node_js = current("NODE_USE_ENV_PROXY").unwrap_or_else(|| "1".to_owned());
    vec![
        ("http_proxy", url.clone()),
        ("HTTP_PROXY", url),
        ("no_proxy", direct.clone()),
        ("NO_PROXY", direct),
        ("NODE_USE_ENV_PROXY", node_js),
    ]
}

fn covers_all_services(host: &str) -> bool {
    let suffix = host.trim_start_matches(['*', '.']);
    suffix.is_empty() || suffix.eq_ignore_ascii_case(proxy_config::compiled::SERVICE_DOMAIN)
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeMap;

    use super::*;

    #[test]
    fn keeps_the_exceptions_that_do_not_hide_services() {
        let current = BTreeMap::from([
            ("no_proxy", "*, .skein,a.test,localhost"),
            ("NO_PROXY", "b.test,a.test,*.skein"),
            ("http_proxy", "http://other.test"),
        ]);
        let proxy = SocketAddr::from(([127, 77, 0, 1], 7949));
        let own = ["127.0.0.1", "m1"].map(str::to_owned);
        let set = variables(proxy, &own, |name| {
            current.get(name).map(ToString::to_string)
        });
        let set = BTreeMap::from_iter(set);
        assert_eq!(set["http_proxy"], "http://127.77.0.1:7949");
        let direct = format!(
            "a.test,localhost,b.test,{},m1",
            NOT_FORWARDED[1..].join(",")
        );
        assert_eq!(set["no_proxy"], direct);
        assert_eq!(set["NO_PROXY"], direct);
    }
}
