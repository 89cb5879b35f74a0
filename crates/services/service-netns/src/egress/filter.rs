//! Enforces the policy of a container in the kernel, so that it holds without the holder.
//!
//! Each listed name has a set of addresses that is named after it. So a new holder keeps what an
//! earlier one learned, and a removed entry stops applying at once.

use std::io;

use model::{EgressHosts, EgressRule};
use tokio::sync::{Mutex, watch};

use super::policy::Policy;
use crate::namespace::Namespace;
use crate::rules::{TABLE, add_elements, chain, to};

/// The most addresses of one name and family. Full sets are filled again from the policy.
const SET_SIZE: usize = 16_384;
/// The kernel limits a set's name to 255 bytes.
const NAME_BYTES_MAX: usize = 240;

#[derive(Debug)]
pub(super) struct Filter {
    namespace: Namespace,
    /// The version of the policy that the kernel has.
    loaded: Mutex<u64>,
}

impl Filter {
    pub(super) fn new(namespace: Namespace) -> Self {
        Self {
            namespace,
            loaded: Mutex::default(),
        }
    }

    /// Loads the current policy. If that fails, it tries to block all new connections.
    pub(super) async fn update(&self, policy: &watch::Sender<Policy>) -> io::Result<()> {
        let mut loaded = self.loaded.lock().await;
        let version = policy.borrow().version();
        if *loaded == version {
            return Ok(());
        }
        let load = |refills| self.namespace.nft(script(&policy.borrow(), refills));
        if load(false).await.is_err()
            && let Err(error) = load(true).await
        {
            self.namespace.nft(chain("permitted", "", "")).await?;
            return Err(error);
        }
        *loaded = version;
        Ok(())
    }
}

/// The rules see every packet, so they also end connections that are no longer permitted.
fn script(policy: &Policy, refills: bool) -> String {
    let (mut sets, mut rules) = (String::new(), String::new());
    for rule in policy.rules().unwrap_or_default() {
        let (hosts, ports) = (rule.hosts(), ports(rule));
        let (kind, name) = match hosts {
            EgressHosts::Name(name) => ("name", name),
            EgressHosts::Subdomains(domain) => ("below", domain),
            EgressHosts::Any => {
                rules += &format!("{ports} accept\n");
                continue;
            }
            EgressHosts::Network(first, prefix) => {
                rules += &format!("{}/{prefix} {ports} accept\n", to(*first));
                continue;
            }
        };
        let name = &name[name.len().saturating_sub(NAME_BYTES_MAX)..];
        for (family, version) in [("ip", 4), ("ip6", 6)] {
            let set = format!("{kind}{version}.{name}");
            sets +=
                &format!("add set {TABLE} {set} {{ type ipv{version}_addr; size {SET_SIZE}; }}\n");
            if refills {
                sets += &format!("flush set {TABLE} {set}\n");
            }
            let addresses = policy.addresses_of(hosts);
            sets += &add_elements(&set, addresses.filter(|it| it.is_ipv4() == (version == 4)));
            rules += &format!("{family} daddr @{set} {ports} accept\n");
        }
    }
    // The holder reads the ICMP errors to log denials. An established connection ignores them.
    rules += "tcp flags & syn == 0 reject with tcp reset\nreject with icmpx type admin-prohibited";
    sets + &chain("permitted", "", &rules)
}

fn ports(rule: &EgressRule) -> String {
    let ports = match (*rule.ports().start(), *rule.ports().end()) {
        (1, u16::MAX) => return String::new(),
        (first, last) if first == last => first.to_string(),
        (first, last) => format!("{first}-{last}"),
    };
    format!("meta l4proto {{ tcp, udp }} th dport {ports}")
}
