//! The environment variables that send a command's HTTP requests to its node.

use std::net::SocketAddr;

/// The node does not forward to loopback, so clients must connect there directly.
const LOOPBACK: [&str; 4] = ["localhost", "127.0.0.1", "127.0.0.0/8", "::1"];

/// The variables to set, given the current ones. Clients differ in the case that they read.
///
/// `https_proxy` is left alone: service calls are `http://`, and other traffic should not depend on
/// the node.
pub(super) fn variables(
    proxy: SocketAddr,
    current: impl Fn(&str) -> Option<String>,
) -> Vec<(&'static str, String)> {
    let url = format!("http://{proxy}");
    let lists = ["no_proxy", "NO_PROXY"].map(|name| current(name).unwrap_or_default());
    let inherited = lists.iter().flat_map(|list| list.split([',', ' ']));
    let mut direct: Vec<&str> = Vec::new();
    for host in inherited.chain(LOOPBACK) {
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
        let set = variables(proxy, |name| current.get(name).map(ToString::to_string));
        let set = BTreeMap::from_iter(set);
        assert_eq!(set["http_proxy"], "http://127.77.0.1:7949");
        let direct = "a.test,localhost,b.test,127.0.0.1,127.0.0.0/8,::1";
        assert_eq!([&set["no_proxy"], &set["NO_PROXY"]], [direct; 2]);
    }
}
