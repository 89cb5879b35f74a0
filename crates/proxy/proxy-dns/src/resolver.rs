//! Resolves a configured name to endpoints: the hosts file, the search list, and SRV targets.
//!
//! Follows glibc's rules, so that a name resolves as it does for other programs on the host. Never
//! caches a response.

use std::collections::BTreeSet;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr, UdpSocket};
use std::pin::pin;
use std::sync::Arc;
use std::time::{Duration, Instant};

use futures_util::{StreamExt as _, stream};
use hickory_proto::rr::rdata::SRV;
use hickory_proto::rr::{Name, RData, RecordType};
use parking_lot::Mutex;
use proxy_config::{DnsName, ENDPOINTS_MAX};
use serde::{Deserialize, Serialize};

use crate::client::{Client, QueryError};
use crate::hosts::Hosts;
use crate::message::Records;
use crate::settings::{Candidate, Settings, absolute_name};

/// How long the system's resolver settings are cached.
const SETTINGS_TTL: Duration = Duration::from_secs(10);
/// Maximum number of concurrent lookups for the targets of one SRV name.
const CONCURRENT_TARGETS: usize = 16;
/// Maximum number of targets per SRV name; further ones are ignored.
const TARGETS_MAX: usize = 1000;

/// An endpoint that a name resolved to.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct ResolvedEndpoint {
    /// The rank of its SRV priority, where 0 is preferred; 0 for a host name.
    pub priority: u32,
    /// Its address.
    pub address: SocketAddr,
    /// Its SRV weight, at least 1. The addresses of one record share it.
    pub weight: u32,
    /// Its SRV target; empty for a host name.
    pub target: Box<str>,
}

impl ResolvedEndpoint {
    /// Identifies the SRV record that it comes from.
    pub(crate) fn record(&self) -> (u32, &str, u16) {
        (self.priority, &self.target, self.address.port())
    }
}

/// The result of resolving a name.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub(crate) struct Resolution {
    /// Sorted and deduplicated. Empty if the name has no records.
    pub(crate) endpoints: Vec<ResolvedEndpoint>,
    /// The TTL, if the response had one.
    pub(crate) ttl: Option<Duration>,
    /// The address lookups that failed: the target (as in `ResolvedEndpoint::target`), and whether
    /// the lookup was for IPv6.
    pub(crate) unresolved: Vec<(Box<str>, bool)>,
    /// The fully qualified name that resolved; empty if none did.
    pub(crate) fqdn: Box<str>,
    /// Earlier candidates that have no records.
    pub(crate) nonexistent: Vec<Box<str>>,
    /// Earlier candidates whose lookup failed.
    pub(crate) failed: Vec<(Box<str>, ResolveError)>,
}

/// DNS did not respond, or responded with an error.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("{0}")]
pub(crate) struct ResolveError(pub(crate) String);

/// A stub resolver.
#[derive(Debug)]
pub struct Resolver {
    servers: Vec<SocketAddr>,
    timeout: Option<Duration>,
    cached: Mutex<Option<(Instant, Arc<ResolverSnapshot>)>>,
}

impl Resolver {
    /// Queries `servers`, or if that is empty, the servers currently in `/etc/resolv.conf`.
    /// `/etc/hosts` is consulted first.
    pub fn new(servers: Vec<SocketAddr>) -> Self {
        Self {
            servers,
            timeout: None,
            cached: Mutex::default(),
        }
    }

    /// Gives each server this long for one attempt, instead of the system's timeout.
    #[must_use]
    pub fn with_timeout(self, timeout: Duration) -> Self {
        let timeout = Some(timeout);
        Self { timeout, ..self }
    }

    pub(crate) async fn resolve(&self, name: &DnsName) -> Result<Resolution, ResolveError> {
        let snapshot = self.snapshot().await?;
        match name {
            DnsName::Host { name, port } => snapshot.host(name, *port).await,
            DnsName::Service(name) => snapshot.service(name).await,
        }
    }

    async fn snapshot(&self) -> Result<Arc<ResolverSnapshot>, ResolveError> {
        if let Some((since, snapshot)) = &*self.lock()
            && since.elapsed() < SETTINGS_TTL
        {
            return Ok(snapshot.clone());
        }
        let (servers, timeout) = (self.servers.clone(), self.timeout);
        // Loading reads files.
        let task = tokio::task::spawn_blocking(move || ResolverSnapshot::new(servers, timeout));
        let loaded = task
            .await
            .map_err(|ended| ResolveError(ended.to_string()))?;
        let snapshot = Arc::new(loaded);
        *self.lock() = Some((Instant::now(), snapshot.clone()));
        Ok(snapshot)
    }

    fn lock(&self) -> parking_lot::MutexGuard<'_, Option<(Instant, Arc<ResolverSnapshot>)>> {
        self.cached.lock()
    }
}

/// The resolver settings and hosts file at one point in time.
#[derive(Debug)]
struct ResolverSnapshot {
    client: Client,
    hosts: Hosts,
}

/// The addresses of a host.
#[derive(Debug, Default)]
struct Host {
    addresses: Vec<IpAddr>,
    ttl: Option<u32>,
    /// Set if the lookup failed for one address family: true for IPv6, false for IPv4.
    failed_family: Option<bool>,
}

impl ResolverSnapshot {
    fn new(servers: Vec<SocketAddr>, timeout: Option<Duration>) -> Self {
        let mut settings = match servers.is_empty() {
            true => Settings::from_system(),
            false => Settings::with_servers(servers),
        };
        settings.timeout = timeout.unwrap_or(settings.timeout);
        Self::with(settings, &std::fs::read("/etc/hosts").unwrap_or_default())
    }

    fn with(settings: Settings, hosts_file: &[u8]) -> Self {
        let hosts = Hosts::parse(&String::from_utf8_lossy(hosts_file));
        let client = Client::new(settings);
        Self { client, hosts }
    }

    /// The fully qualified names to try for `text`, in order.
    fn candidates(&self, text: &str) -> Result<Vec<Candidate>, ResolveError> {
        let name = absolute_name(text);
        let name = name.ok_or_else(|| ResolveError(format!("{text} is not a valid DNS name")))?;
        // A name in `/etc/hosts` is used as written, without the search list.
        if self.lookup_hosts_file(&name).is_some() {
            let is_searched = false;
            return Ok(vec![Candidate { name, is_searched }]);
        }
        Ok(self.client.settings.candidates(text, &name))
    }

    /// Looks up the candidates for `text` until one `exists`, and records the outcome of the
    /// others. As in glibc, SERVFAIL continues the search, while a timeout or another error skips
    /// the rest of the search list, but not the name as it is written.
    async fn search<T, F: Future<Output = Result<T, QueryError>>>(
        &self,
        text: &str,
        lookup: impl Fn(Name) -> F,
        exists: fn(&T) -> bool,
    ) -> Result<(Resolution, Option<T>), ResolveError> {
        let (mut resolution, mut last) = (Resolution::default(), None);
        let mut abandoned: Option<QueryError> = None;
        for Candidate { name, is_searched } in self.candidates(text)? {
            let fqdn = name.to_ascii().into();
            let result = match abandoned.clone().filter(|_| is_searched) {
                Some(error) => Err(error),
                None => lookup(name).await,
            };
            match result {
                Ok(found) if exists(&found) => {
                    return Ok((Resolution { fqdn, ..resolution }, Some(found)));
                }
                Ok(nothing) => {
                    resolution.nonexistent.push(fqdn);
                    last = Some(nothing);
                }
                Err(error) => {
                    resolution
                        .failed
                        .push((fqdn, ResolveError(error.text.clone())));
                    if is_searched && !error.continues_search {
                        abandoned = Some(error);
                    }
                }
            }
        }
        Ok((resolution, last))
    }

    async fn addresses(&self, name: &Name) -> Result<Host, QueryError> {
        if let Some(host) = self.lookup_hosts_file(name) {
            return Ok(host);
        }
        let types: &[RecordType] = match self.client.settings.no_aaaa {
            true => &[RecordType::A],
            false => &[RecordType::A, RecordType::AAAA],
        };
        let mut results = self.client.lookup(name, types).await.into_iter();
        let mut next = || results.next().unwrap_or_else(|| Ok(Records::default()));
        let (v4, mut v6) = (next(), next());
        let failed_family = match (&v4, &v6) {
            (Err(_), Ok(_)) => Some(false),
            (Ok(_), Err(_)) => Some(true),
            _ => None,
        };
        if let (Err(_), Ok(v6)) = (&v4, &mut v6) {
            // Unroutable addresses are used only if the host is known to have no others.
            v6.data.retain(|data| data.ip_addr().is_some_and(is_routed));
        }
        let (v4, v6) = match (v4, v6) {
            (Err(error), Err(_)) => return Err(error),
            // No records for one family says nothing about the other.
            (Err(error), Ok(none)) | (Ok(none), Err(error)) if none.data.is_empty() => {
                // The server does respond, so the search goes on.
                let continues_search = error.continues_search || types.len() > 1;
                return Err(QueryError {
                    continues_search,
                    ..error
                });
            }
            (v4, v6) => (v4.unwrap_or_default(), v6.unwrap_or_default()),
        };
        let ttl = [v4.ttl, v6.ttl].into_iter().flatten().min();
        let address = |data: &RData| data.ip_addr();
        let v4 = v4.data.iter().filter_map(address);
        Ok(Host {
            addresses: usable(v4, v6.data.iter().filter_map(address)),
            ttl,
            failed_family,
        })
    }

    /// Looks a name up in `/etc/hosts`. A match bypasses DNS.
    fn lookup_hosts_file(&self, name: &Name) -> Option<Host> {
        let listed = self.hosts.addresses(name).iter().copied();
        let (v4, v6): (Vec<IpAddr>, Vec<IpAddr>) = listed.partition(IpAddr::is_ipv4);
        let mut addresses = usable(v4, v6);
        // RFC 6761, section 6.3.
        if addresses.is_empty() && name.is_localhost() {
            addresses = usable([Ipv4Addr::LOCALHOST.into()], [Ipv6Addr::LOCALHOST.into()]);
        }
        (!addresses.is_empty()).then(|| Host {
            addresses,
            ..Host::default()
        })
    }

    async fn host(&self, text: &str, port: u16) -> Result<Resolution, ResolveError> {
        let lookup = |name: Name| async move { self.addresses(&name).await };
        let exists = |host: &Host| !host.addresses.is_empty();
        let (resolution, host) = self.search(text, lookup, exists).await?;
        let host: Host = host.unwrap_or_default();
        let found = host.addresses.iter().map(|address| ResolvedEndpoint {
            priority: 0,
            address: SocketAddr::new(*address, port),
            weight: 1,
            target: "".into(),
        });
        Ok(Resolution {
            endpoints: normalize(found),
            ttl: seconds(host.ttl),
            unresolved: host
                .failed_family
                .map(|of| ("".into(), of))
                .into_iter()
                .collect(),
            ..resolution
        })
    }

    async fn service(&self, text: &str) -> Result<Resolution, ResolveError> {
        let lookup = |name: Name| async move {
            let mut results = self.client.lookup(&name, &[RecordType::SRV]).await;
            results.remove(0)
        };
        let exists = |records: &Records| !records.data.is_empty();
        let (mut resolution, records) = self.search(text, lookup, exists).await?;
        let records: Records = records.unwrap_or_default();
        let services = records.data.iter().filter_map(|data| match data {
            // A target of "." means that the service is not available (RFC 2782).
            RData::SRV(service) if !service.target.is_root() => Some(service),
            _ => None,
        });
        let services: Vec<_> = services.collect();
        let lookups = stream::iter(targets(&services)).map(|target| async move {
            let host = self.addresses(&target).await;
            (target, host)
        });
        let mut hosts = pin!(lookups.buffered(CONCURRENT_TARGETS));
        let ranks: BTreeSet<u16> = services.iter().map(|service| service.priority).collect();
        let rank = |of: u16| ranks.range(..of).count() as u32;
        let (mut found, mut error, mut ttl) = (Vec::new(), None, records.ttl);
        while found.len() < ENDPOINTS_MAX
            && let Some((target, host)) = hosts.next().await
        {
            let label: Box<str> = target.to_ascii().into();
            let host = match host {
                Ok(host) => host,
                Err(cause) => {
                    let both = [(label.clone(), false), (label, true)];
                    resolution.unresolved.extend(both);
                    error.get_or_insert(ResolveError(cause.text));
                    continue;
                }
            };
            resolution
                .unresolved
                .extend(host.failed_family.map(|of| (label.clone(), of)));
            ttl = ttl.into_iter().chain(host.ttl).min();
            for service in services.iter().filter(|srv| srv.target == target) {
                let capacity = ENDPOINTS_MAX - found.len();
                found.extend(host.addresses.iter().take(capacity).map(|address| {
                    ResolvedEndpoint {
                        priority: rank(service.priority),
                        address: SocketAddr::new(*address, service.port),
                        weight: u32::from(service.weight).max(1),
                        target: label.clone(),
                    }
                }));
            }
        }
        let found = normalize(found);
        // The targets that failed to resolve may still exist.
        if found.is_empty()
            && let Some(error) = error
        {
            return Err(error);
        }
        Ok(Resolution {
            endpoints: found,
            ttl: seconds(ttl),
            ..resolution
        })
    }
}

/// The distinct targets of an SRV name, by priority, so that the least preferred are dropped when
/// there are too many endpoints.
fn targets(services: &[&SRV]) -> Vec<Name> {
    let targets = services.iter().map(|srv| (srv.priority, &srv.target));
    let targets: BTreeSet<(u16, &Name)> = targets.collect();
    let mut seen = BTreeSet::new();
    let targets = targets.into_iter().map(|(_, target)| target);
    let targets = targets.filter(|target| seen.insert(*target));
    targets.take(TARGETS_MAX).cloned().collect()
}

fn seconds(ttl: Option<u32>) -> Option<Duration> {
    ttl.map(|ttl| Duration::from_secs(ttl.into()))
}

/// The addresses that this machine can use, sorted: servers rotate their order, and the list may be
/// truncated later.
fn usable(
    v4: impl IntoIterator<Item = IpAddr>,
    v6: impl IntoIterator<Item = IpAddr>,
) -> Vec<IpAddr> {
    let mut addresses: Vec<IpAddr> = v4.into_iter().collect();
    let is_v6_only = addresses.is_empty();
    let others = v6.into_iter();
    addresses.extend(others.filter(|address| is_v6_only || is_routed(*address)));
    addresses.sort_unstable();
    addresses
}

/// Sorts endpoints and keeps the first for each address. Drops those with port 0 or an unspecified
/// address, which the config rejects too: `0.0.0.0` would reach this node itself.
pub(crate) fn normalize(
    found: impl IntoIterator<Item = ResolvedEndpoint>,
) -> Vec<ResolvedEndpoint> {
    let mut found: Vec<ResolvedEndpoint> = found.into_iter().collect();
    found.sort_unstable();
    let mut seen = BTreeSet::new();
    found.retain(|ResolvedEndpoint { address, .. }| {
        address.port() > 0 && !address.ip().is_unspecified() && seen.insert(*address)
    });
    found
}

/// Whether this machine has a route to the address. Sends no packet.
fn is_routed(address: IpAddr) -> bool {
    let socket = UdpSocket::bind((Ipv6Addr::UNSPECIFIED, 0));
    socket.is_ok_and(|socket| socket.connect((address, 53)).is_ok())
}

#[cfg(test)]
mod tests;
