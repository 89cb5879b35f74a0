//! Checks that names of services resolve through the machine's resolver.
//!
//! Workloads and clients of the proxy port do not need that. So it is checked only on a machine
//! whose resolver has been given the address of the node's DNS server.

use std::fs;
use std::net::{IpAddr, ToSocketAddrs};
use std::path::{Path, PathBuf};
use std::time::Duration;

use proxy_dns::server::PROBE_NAME;
use tokio::sync::oneshot;
use tokio::time::sleep;

use super::warnings::{Origin, Warnings};
use crate::catalog::Catalog;

const CHECK_INTERVAL: Duration = Duration::from_secs(5);
/// A resolver that rotates among its servers fails only some look-ups.
const LOOKUPS: usize = 3;
/// Larger files are block lists.
const MAX_FILE_BYTES: u64 = 128 * 1024;
/// The files, and the directories of files, that name DNS servers.
const RESOLVER_CONFIG: [&str; 10] = [
    "/etc/resolv.conf",
    "/etc/systemd/resolved.conf",
    "/etc/systemd/resolved.conf.d",
    "/etc/systemd/network",
    "/etc/systemd/system/skein-resolved.service",
    "/run/systemd/resolve/netif",
    "/etc/dnsmasq.conf",
    "/etc/dnsmasq.d",
    "/etc/NetworkManager/dnsmasq.d",
    "/etc/unbound/unbound.conf.d",
];

/// Repeats the check for the DNS server at `server`. Never returns.
pub(super) async fn run(server: IpAddr, catalog: &Catalog, warnings: &Warnings) {
    let source = warnings.source(Origin::Node);
    loop {
        // The server starts with the first Service, and gets one interval for that.
        let has_services = !catalog.config().services.is_empty();
        sleep(CHECK_INTERVAL).await;
        let mut problem = None;
        if has_services {
            // Not on the blocking pool, for which a shutdown would wait.
            let (sender, result) = oneshot::channel();
            drop(std::thread::Builder::new().spawn(move || sender.send(check(server))));
            problem = result.await.unwrap_or_default();
        }
        source.set(problem.as_slice());
    }
}

fn check(server: IpAddr) -> Option<String> {
    let mut files = RESOLVER_CONFIG.into_iter().flat_map(files_at);
    let file = files.find(|file| read(file).is_some_and(|text| names_server(&text, server)))?;
    let fails = (0..LOOKUPS).any(|_| (PROBE_NAME, 0).to_socket_addrs().is_err());
    fails.then(|| {
        format!(
            "the machine's resolver fails to resolve `.skein` names, although {} names {server}; \
             send them to that server alone, as docs/services/names.md shows",
            file.display()
        )
    })
}

fn files_at(path: &str) -> Vec<PathBuf> {
    match fs::read_dir(path) {
        Ok(entries) => entries.flatten().map(|entry| entry.path()).collect(),
        Err(_) => vec![path.into()],
    }
}

fn read(file: &Path) -> Option<String> {
    fs::metadata(file)
        .ok()
        .filter(|it| it.is_file() && it.len() <= MAX_FILE_BYTES)?;
    Some(String::from_utf8_lossy(&fs::read(file).ok()?).into_owned())
}

fn names_server(config: &str, server: IpAddr) -> bool {
    let settings = config
        .lines()
        .filter_map(|line| line.split(['#', ';']).next());
    let is_separator =
        |it: char| !(it.is_ascii_alphanumeric() || it == '.' || (it == ':' && server.is_ipv6()));
    let mut words = settings.flat_map(|line| line.split(is_separator));
    words.any(|word| word.parse() == Ok(server))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn finds_the_server_in_the_syntax_of_each_resolver() {
        for (config, expected) in [
            ("nameserver 127.77.0.1\r\n", true),
            ("[Resolve]\nDNS=192.0.2.1 127.77.0.1:53", true),
            ("server=/skein/127.77.0.1#53", true),
            ("  forward-addr: 127.77.0.1@53", true),
            ("#DNS=127.77.0.1\n; nameserver 127.77.0.1", false),
            ("nameserver 127.77.0.10", false),
        ] {
            assert_eq!(
                names_server(config, [127, 77, 0, 1].into()),
                expected,
                "{config}"
            );
        }
    }
}
