//! The command's variables: those that lead to its node, and the proxies that it inherits.

use std::fs;
use std::net::{IpAddr, SocketAddr};

use nix::ifaddrs::getifaddrs;
use service_local::protocol::Keys;
use service_netns::HostPort;

/// The variables that can send a service call to a proxy, each also in upper case.
const PROXY_VARIABLES: [&str; 4] = ["http_proxy", "https_proxy", "all_proxy", "grpc_proxy"];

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

/// This machine's names and addresses, to which the node does not forward either.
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
    let name = host_name();
    let read = |path| fs::read_to_string(path).unwrap_or_default();
    hosts.extend(full_names(
        &name,
        &read("/etc/hosts"),
        &read("/etc/resolv.conf"),
    ));
    hosts.push(name);
    hosts
}

/// The hosts besides `.skein` that exist only inside an isolated command's network.
pub(super) fn inside_hosts(short_names: &[String]) -> Vec<String> {
    let fixed = [".svc", ".svc.cluster.local", "240.0.0.0/8"].map(str::to_owned);
    [&fixed[..], &[host_name()], short_names].concat()
}

fn host_name() -> String {
    rustix::system::uname()
        .nodename()
        .to_string_lossy()
        .into_owned()
}

/// The machine's qualified names, without a DNS query that could delay the command.
fn full_names(name: &str, hosts: &str, resolv_conf: &str) -> Vec<String> {
    fn words(line: &str) -> Vec<&str> {
        let words = line.split_whitespace();
        words.take_while(|it| !it.starts_with(['#', ';'])).collect()
    }
    let prefix = format!("{name}.");
    let listed = (hosts.lines().map(words))
        .filter(|words| words.contains(&name))
        .flatten()
        .filter_map(|word| word.strip_prefix(&prefix));
    let searched = (resolv_conf.lines().map(words))
        .filter(|words| matches!(words.first(), Some(&("search" | "domain"))))
        .flat_map(|words| words.into_iter().skip(1));
    listed
        .chain(searched)
        .map(|domain| domain.trim_end_matches('.'))
        .filter(|domain| !domain.rsplit('.').next().is_some_and(covers_all_services))
        .map(|domain| format!("{prefix}{domain}"))
        .collect()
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

/// The variables that lead to the service's keys. An etcdctl that is already set up is left alone.
pub(super) fn for_keys(
    keys: &Keys,
    current: impl Fn(&str) -> Option<String>,
) -> Vec<(&'static str, String)> {
    let (endpoint, prefix) = (keys.endpoint, keys.prefix.trim_end_matches('/'));
    let path = (keys.path.clone()).unwrap_or_else(|| format!("/v1/keys/{prefix}"));
    let mut variables = vec![
        ("SKEIN_KEYS_URL", format!("http://{endpoint}{path}")),
        ("SKEIN_KEYS_ENDPOINT", format!("http://{endpoint}")),
        ("SKEIN_KEYS_PREFIX", keys.prefix.clone()),
    ];
    let is_set = |name| current(&format!("ETCDCTL_{name}")).is_some_and(|it| !it.is_empty());
    let settings = ["ENDPOINTS", "DISCOVERY_SRV", "CACERT", "CERT", "USER"];
    if !settings.into_iter().any(is_set) {
        // Given a URL, etcdctl 3.4 sends a malformed authority.
        variables.push(("ETCDCTL_ENDPOINTS", keys.endpoint.to_string()));
    }
    variables
}

/// The variables that keep `.skein` and `hosts` away from an inherited proxy, if there is one.
pub(super) fn exceptions(
    hosts: &[String],
    current: impl Fn(&str) -> Option<String>,
) -> Vec<(&'static str, String)> {
    if inherited_proxies(&current).is_empty() {
        return Vec::new();
    }
    let list = |name: &str| current(name).filter(|list| !list.is_empty());
    let or_other_case = |name, other| Some(list(name).or_else(|| list(other)).unwrap_or_default());
    let lists = [
        ("no_proxy", or_other_case("no_proxy", "NO_PROXY")),
        ("NO_PROXY", or_other_case("NO_PROXY", "no_proxy")),
        ("no_grpc_proxy", current("no_grpc_proxy")),
    ];
    let extended = lists.into_iter().filter_map(|(name, list)| {
        // Most clients understand `*` only by itself.
        let list = list.filter(|list| list.trim() != "*")?;
        let all = [&*list, ".skein"]
            .into_iter()
            .chain(hosts.iter().map(String::as_str));
        Some((
            name,
            all.filter(|it| !it.is_empty())
                .collect::<Vec<_>>()
                .join(","),
        ))
    });
    extended.collect()
}

/// What goes wrong if the node's proxy is used beside an inherited one. It names no URL, which
/// could hold a password.
pub(super) fn conflict(
    proxy: SocketAddr,
    current: impl Fn(&str) -> Option<String>,
) -> Option<String> {
    let own = format!("http://{proxy}");
    let (name, _) = inherited_proxies(&current)
        .into_iter()
        .find(|(_, url)| *url != own)?;
    let effect = if name.eq_ignore_ascii_case("http_proxy") {
        "is replaced, so http:// requests to outside hosts bypass that proxy"
    } else {
        "is set, so gRPC and WebSocket clients may send service calls to that proxy"
    };
    Some(format!("{name} {effect}; use --isolate or --no-proxy-env"))
}

/// A warning if an inherited proxy is at a loopback port of the machine that is not passed in.
pub(super) fn loopback_proxy(
    host_ports: &[HostPort],
    current: impl Fn(&str) -> Option<String>,
) -> Option<String> {
    let warning = |(name, url): (String, String)| {
        let url = url.parse::<hyper::Uri>().ok()?;
        let ip: IpAddr = match url.host()?.trim_matches(['[', ']']) {
            "localhost" => [127, 0, 0, 1].into(),
            host => host.parse().ok().filter(IpAddr::is_loopback)?,
        };
        let port = match (url.port_u16(), url.scheme_str()) {
            (Some(port), _) => port,
            (None, None | Some("http")) => 80,
            (None, Some("https")) => 443,
            (None, Some(_)) => 1080,
        };
        let remedy = match HostPort::ADDRESSES.contains(&ip) {
            true if host_ports.contains(&HostPort::Tcp(port)) => return None,
            true => "pass",
            false => "move the proxy to 127.0.0.1, and pass",
        };
        Some(format!(
            "{name} names the machine's loopback interface, which an isolated command cannot \
             reach; {remedy} --host-port {port}"
        ))
    };
    inherited_proxies(&current).into_iter().find_map(warning)
}

/// The proxy variables that are set, with their values.
fn inherited_proxies(current: &impl Fn(&str) -> Option<String>) -> Vec<(String, String)> {
    (PROXY_VARIABLES.iter())
        .flat_map(|name| [name.to_lowercase(), name.to_uppercase()])
        .filter_map(|name| current(&name).map(|url| (name, url)))
        .filter(|(_, url)| !url.is_empty())
        .collect()
}

fn covers_all_services(host: &str) -> bool {
    let suffix = host.trim_start_matches(['*', '.']);
    suffix.is_empty() || suffix.eq_ignore_ascii_case(proxy_config::compiled::SERVICE_DOMAIN)
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeMap;

    use super::*;

    fn set(variables: &str) -> impl Fn(&str) -> Option<String> {
        move |name| {
            let mut pairs = variables.split(' ').filter_map(|it| it.split_once('='));
            Some(pairs.find(|(key, _)| *key == name)?.1.to_owned())
        }
    }

    #[test]
    fn an_inherited_proxy_gets_no_service_calls() {
        let lists = |variables| {
            let changed = exceptions(&["api".to_owned()], set(variables));
            Vec::from_iter(changed.into_iter().map(|(_, list)| list))
        };
        assert_eq!(lists("HTTPS_PROXY=p"), [".skein,api"; 2]);
        assert_eq!(lists("all_proxy=p NO_PROXY=a"), ["a,.skein,api"; 2]);
        assert!(lists("http_proxy= no_proxy=a").is_empty());
        assert!(lists("http_proxy=p no_proxy=*").is_empty());
    }

    #[test]
    fn warns_of_inherited_proxies_that_cannot_work() {
        let shared = |variables| conflict(([127, 77, 0, 1], 949).into(), set(variables));
        assert_eq!(shared("http_proxy=http://127.77.0.1:949"), None);
        assert!(shared("HTTP_PROXY=p").unwrap().contains("is replaced"));
        assert!(shared("https_proxy=p").unwrap().contains("gRPC"));
        for url in [
            "localhost:3128",
            "http://a:b@127.0.0.1/",
            "socks5://[::1]:1",
        ] {
            assert!(loopback_proxy(&[], set(&format!("all_proxy={url}"))).is_some());
        }
        let passed = |variables| loopback_proxy(&[HostPort::Tcp(3128)], set(variables));
        assert_eq!(passed("http_proxy=http://a.test:1"), None);
        assert_eq!(passed("http_proxy=localhost:3128"), None);
        assert!(passed("http_proxy=127.0.0.2:3128").is_some());
    }

    #[test]
    fn finds_the_machines_full_names() {
        let hosts = "10.0.0.1 m1.a.test m1\r\n10.0.0.2 m1.other.test # m1\n";
        let resolv_conf = "nameserver 10.0.0.3\nsearch b.test. default.skein .\n";
        assert_eq!(
            full_names("m1", hosts, resolv_conf),
            ["m1.a.test", "m1.b.test"]
        );
    }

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
