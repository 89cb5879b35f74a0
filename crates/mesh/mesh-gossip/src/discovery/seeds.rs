//! Parsing and resolution of seeds (`HOST:PORT`).
//!
//! Names are resolved periodically because addresses change. A name that fails to resolve keeps its
//! last addresses.

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use tokio::sync::watch;

use crate::discovery::addresses::{Addresses, SeedError};

/// The time between lookups while any name fails to resolve.
const RETRY_INTERVAL: Duration = Duration::from_secs(2);

/// The time between lookups when all names resolve.
const REFRESH_INTERVAL: Duration = Duration::from_secs(30);

/// The seeds that have been resolved so far.
#[derive(Debug, Default, PartialEq, Eq)]
pub(crate) struct Seeds {
    /// The addresses to contact, each with its seed as configured.
    pub(crate) reachable: BTreeMap<SocketAddr, String>,
    /// The seeds none of whose addresses this node can reach.
    pub(crate) unreachable: Vec<SeedError>,
}

impl Seeds {
    /// Splits `resolved` by whether `local` can reach them. Logs each unreachable seed that is not
    /// in `before`.
    pub(crate) fn new(
        resolved: BTreeMap<SocketAddr, String>,
        local: Addresses,
        before: &Self,
    ) -> Self {
        let mut reachable = BTreeMap::new();
        let mut errors = BTreeMap::new();
        for (address, seed) in resolved {
            match local.check_seed(&seed, address) {
                Ok(()) => {
                    reachable.insert(address, seed);
                }
                // For a name with addresses of both IP versions, this is the real cause.
                Err(error @ SeedError::Loopback { .. }) => {
                    errors.insert(seed, error);
                }
                Err(error) => {
                    errors.entry(seed).or_insert(error);
                }
            }
        }
        for seed in reachable.values() {
            errors.remove(seed);
        }
        let unreachable: Vec<SeedError> = errors.into_values().collect();
        for error in &unreachable {
            if !before.unreachable.contains(error) {
                tracing::warn!(%error, "a gossip seed is unreachable");
            }
        }
        Self {
            reachable,
            unreachable,
        }
    }
}

/// Whether `seed` looks like `HOST:PORT`.
pub(crate) fn is_seed(seed: &str) -> bool {
    seed.parse::<SocketAddr>().is_ok()
        || seed.rsplit_once(':').is_some_and(|(host, port)| {
            !host.is_empty() && !host.contains(':') && port.parse::<u16>().is_ok_and(|p| p > 0)
        })
}

/// Splits seeds into literal addresses and DNS names.
pub(crate) fn split(seeds: &[String]) -> (BTreeMap<SocketAddr, String>, Vec<String>) {
    let mut addresses = BTreeMap::new();
    let mut names = Vec::new();
    for seed in seeds {
        match seed.parse() {
            Ok(address) => {
                addresses.insert(address, seed.clone());
            }
            Err(_) => names.push(seed.clone()),
        }
    }
    (addresses, names)
}

/// Resolves `names` periodically and publishes the results, together with `fixed`.
pub(crate) async fn keep_resolved(
    fixed: BTreeMap<SocketAddr, String>,
    names: Vec<String>,
    local: Addresses,
    resolved: watch::Sender<Arc<Seeds>>,
) {
    let mut last: BTreeMap<String, Vec<SocketAddr>> = BTreeMap::new();
    loop {
        let mut failed = false;
        for name in &names {
            match tokio::net::lookup_host(name).await {
                Ok(addresses) => {
                    last.insert(name.clone(), addresses.collect());
                }
                Err(error) => {
                    failed = true;
                    tracing::debug!(seed = %name, %error, "failed to resolve a gossip seed");
                }
            }
        }
        let mut all = fixed.clone();
        for (name, addresses) in &last {
            all.extend(addresses.iter().map(|address| (*address, name.clone())));
        }
        let all = Seeds::new(all, local, &resolved.borrow());
        resolved.send_if_modified(|old| {
            let changed = **old != all;
            if changed {
                *old = Arc::new(all);
            }
            changed
        });
        tokio::time::sleep(if failed {
            RETRY_INTERVAL
        } else {
            REFRESH_INTERVAL
        })
        .await;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn loopback() -> Addresses {
        Addresses::new(([127, 0, 0, 1], 7946).into(), None)
    }

    #[test]
    fn a_seed_is_unreachable_only_if_all_its_addresses_are() {
        let resolved = [
            ("127.0.0.2:1", "near:1"),
            ("[::1]:1", "near:1"),
            ("203.0.113.7:1", "far:1"),
            ("[2001:db8::7]:1", "far:1"),
            ("[::1]:2", "six:2"),
        ];
        let resolved = resolved.map(|(address, seed)| (address.parse().unwrap(), seed.to_owned()));
        let seeds = Seeds::new(resolved.into(), loopback(), &Seeds::default());
        assert_eq!(seeds.reachable.values().collect::<Vec<_>>(), ["near:1"]);
        let local = loopback().bound;
        let (far, six) = ("far:1".to_owned(), "six:2".to_owned());
        let expected = [
            SeedError::Loopback {
                seed: far,
                bound: local,
            },
            SeedError::IpVersion {
                seed: six,
                advertised: local,
            },
        ];
        assert_eq!(seeds.unreachable, expected);
    }

    #[test]
    fn seeds_are_hosts_with_ports() {
        for good in ["10.0.0.1:7946", "[::1]:7946", "node-1:7946", "a.b.c:1"] {
            assert!(is_seed(good), "{good}");
        }
        for bad in [
            "",
            "node-1",
            ":7946",
            "node-1:",
            "node-1:0",
            "node-1:99999",
            "::1:x",
            "fe80::1:1",
        ] {
            assert!(!is_seed(bad), "{bad}");
        }
    }

    #[tokio::test]
    async fn resolved_addresses_keep_their_configured_seed() {
        let (fixed, names) = split(&["127.0.0.9:1".to_owned(), "localhost:7".to_owned()]);
        let (tx, mut rx) = watch::channel(Arc::<Seeds>::default());
        let task = tokio::spawn(keep_resolved(fixed, names, loopback(), tx));
        let resolved = rx.wait_for(|seeds| seeds.reachable.len() >= 2).await;
        let all = resolved.unwrap().reachable.clone();
        assert_eq!(
            all[&"127.0.0.9:1".parse::<SocketAddr>().unwrap()],
            "127.0.0.9:1"
        );
        assert!(all.values().any(|seed| seed == "localhost:7"));
        task.abort();
    }
}
