//! A workload's `egress` list: the session sets it, DNS adds the addresses of its names, and the
//! relay or the kernel enforces it.

mod filter;
mod policy;

use std::collections::HashMap;
use std::io;
use std::net::{IpAddr, SocketAddr};
use std::sync::Arc;
use std::time::{Duration, Instant};

use filter::Filter;
use model::{EgressHosts, EgressRule};
use parking_lot::Mutex;
use policy::Policy;
use socket2::{Protocol, Socket, Type};
use tokio::net::UdpSocket;
use tokio::sync::watch;

use crate::namespace::Namespace;
use crate::packet::Packet;
use crate::sockets::{domain_of, loopback_addresses};

/// A denied destination is logged once in this time.
const LOG_INTERVAL: Duration = Duration::from_secs(60);
/// The most destinations that are logged in that time.
const LOGGED_MAX: usize = 100;
/// Enough of an ICMP error for the ports that it quotes.
const ICMP_BYTES: usize = 256;

#[derive(Debug, Default)]
pub(crate) struct Egress {
    /// Notifies only when the list changes.
    policy: watch::Sender<Policy>,
    filter: Option<Filter>,
    logged: Mutex<HashMap<SocketAddr, Instant>>,
}

impl Egress {
    pub(crate) fn of_container(namespace: Namespace) -> Self {
        Self {
            filter: Some(Filter::new(namespace)),
            ..Self::default()
        }
    }

    /// Without a list, everything is permitted. An entry of a later version permits nothing.
    pub(crate) fn set(&self, entries: Option<&[String]>) {
        let parse = |entry: &String| {
            let rule = entry.parse::<EgressRule>();
            rule.inspect_err(|error| tracing::warn!("ignored an {error}"))
                .ok()
        };
        let everything = ["*".to_owned()];
        let rules = entries
            .unwrap_or(&everything)
            .iter()
            .filter_map(parse)
            .collect();
        // A container can write its own hosts file, so that one proves nothing.
        if entries.is_some() && self.filter.is_none() {
            let file = std::fs::read("/etc/hosts").unwrap_or_default();
            self.learn_hosts(&String::from_utf8_lossy(&file));
        }
        self.policy
            .send_if_modified(|policy| policy.set_rules(rules));
    }

    fn learn_hosts(&self, file: &str) {
        for line in file.to_ascii_lowercase().lines() {
            let mut words = line
                .split('#')
                .next()
                .unwrap_or_default()
                .split_whitespace();
            let address = words.next().and_then(|it| it.parse::<IpAddr>().ok());
            if let Some(address) = address.filter(|it| !it.is_loopback() && !it.is_unspecified()) {
                words.for_each(|name| self.learn(name, &[address]));
            }
        }
    }

    pub(crate) fn learn(&self, name: &str, addresses: &[IpAddr]) {
        self.policy.send_if_modified(|policy| {
            addresses.iter().for_each(|it| policy.learn(name, *it));
            false
        });
    }

    /// Returns once the list and all that was learned are enforced.
    pub(crate) async fn apply(&self) -> io::Result<()> {
        match &self.filter {
            Some(filter) => filter.update(&self.policy).await,
            None => Ok(()),
        }
    }

    /// Completes when the list changes after this call.
    pub(crate) fn changed(&self) -> impl Future<Output = ()> + use<> {
        let mut policy = self.policy.subscribe();
        async move { policy.changed().await.unwrap_or_default() }
    }

    /// The listed names without a known address.
    pub(crate) fn unresolved_names(&self) -> Vec<String> {
        let policy = self.policy.borrow();
        let hosts = policy
            .rules()
            .unwrap_or_default()
            .iter()
            .map(EgressRule::hosts);
        let names = hosts.filter(|it| matches!(it, EgressHosts::Name(_)));
        let unresolved = names.filter(|it| policy.addresses_of(it).next().is_none());
        unresolved.map(ToString::to_string).collect()
    }

    /// Whether `destination` is permitted. A denial is logged.
    pub(crate) fn check(&self, destination: SocketAddr) -> bool {
        let name = {
            let policy = self.policy.borrow();
            if policy.permits(destination) {
                return true;
            }
            let name = policy.names_of(destination.ip()).max_by_key(|it| it.len());
            name.map(|it| format!(" ({})", it.escape_debug()))
                .unwrap_or_default()
        };
        let mut logged = self.logged.lock();
        logged.retain(|_, at| at.elapsed() < LOG_INTERVAL);
        if logged.len() < LOGGED_MAX && !logged.contains_key(&destination) {
            logged.insert(destination, Instant::now());
            tracing::warn!(
                "denied egress to {destination}{name}; to permit it, add it to the Service's \
                 `egress` list"
            );
        }
        false
    }

    /// Completes when `destination` is not permitted.
    pub(crate) async fn denied(&self, destination: SocketAddr) {
        loop {
            let changed = self.changed();
            if !self.check(destination) {
                return;
            }
            changed.await;
        }
    }

    /// Logs the kernel's denials, which arrive on one of the [`icmp_sockets`].
    pub(crate) async fn log_denials(self: Arc<Self>, socket: UdpSocket) {
        let is_ipv4 = socket.local_addr().is_ok_and(|it| it.is_ipv4());
        let mut buffer = [0; ICMP_BYTES];
        while let Ok(length) = socket.recv(&mut buffer).await {
            if let Some(packet) = Packet::prohibited_by(&buffer[..length], is_ipv4) {
                self.check(packet.flow.destination);
            }
        }
    }
}

/// Sockets that receive the ICMP messages of the calling thread's namespace.
pub(crate) fn icmp_sockets() -> io::Result<Vec<Socket>> {
    let open = |ip: IpAddr| {
        let protocol = if ip.is_ipv4() {
            Protocol::ICMPV4
        } else {
            Protocol::ICMPV6
        };
        Socket::new(domain_of(ip), Type::RAW.nonblocking(), Some(protocol))
    };
    loopback_addresses().into_iter().map(open).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_an_absent_list_permits_everything() {
        let (egress, host) = (Egress::default(), "192.0.2.1:80".parse().unwrap());
        egress.learn_hosts("192.0.2.1\tother DB.test # old.test\r\n");
        assert!(!egress.check(host));
        egress.set(None);
        assert!(egress.check(host));
        for (entry, is_permitted) in [
            ("a later form", false),
            ("db.test", true),
            ("old.test", false),
        ] {
            egress.set(Some(&[entry.into()]));
            assert_eq!(egress.check(host), is_permitted, "{entry}");
        }
    }
}
