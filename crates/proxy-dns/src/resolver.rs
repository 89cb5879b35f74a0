//! Resolves a configured name to endpoints: the hosts file, the search list, and SRV targets.
//!
//! Follows glibc's rules, so that a name leads where it does for other programs on the host. Never
//! caches a response.

use std::collections::BTreeSet;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr, UdpSocket};
use std::pin::pin;
use std::sync::{Arc, Mutex, PoisonError};
use std::time::{Duration, Instant};

use futures_util::{StreamExt as _, stream};
use hickory_resolver::Hosts;
use hickory_resolver::proto::op::Query;
use hickory_resolver::proto::rr::rdata::SRV;
use hickory_resolver::proto::rr::{Name, RData, RecordType};
use proxy_config::{DnsName, ENDPOINTS_MAX};
use serde::{Deserialize, Serialize};

use crate::client::{Client, QueryError};
use crate::message::Records;
use crate::settings::{Candidate, Settings, absolute_name};

/// So long the system's settings count before they are read anew.
const SETTINGS_LAST: Duration = Duration::from_secs(10);
/// The hosts of one service that are asked for at a time.
const TARGETS_AT_ONCE: usize = 16;
/// So many hosts of one service are used; further ones are left out.
const TARGETS_MAX: usize = 1000;

/// An endpoint that a name leads to.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct Found {
    /// Of a service, the rank of its record's priority; 0 is the first choice.
    pub priority: u32,
    /// Where it listens.
    pub address: SocketAddr,
    /// Of a service, its record's weight, at least 1. The addresses of one record share it.
    pub weight: u32,
    /// Of a service, the host whose address it is; else empty.
    pub target: Box<str>,
}

impl Found {
    /// Identifies the SRV record that it comes from.
    pub(crate) fn record(&self) -> (u32, &str, u16) {
        (self.priority, &self.target, self.address.port())
    }
}

/// What DNS said to a name.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub(crate) struct Answer {
    /// In order, each once; empty: there is none.
    pub(crate) found: Vec<Found>,
    /// How long that holds, if it was said.
    pub(crate) ttl: Option<Duration>,
    /// What DNS failed to say: the addresses of this host (as in `Found::target`) that are of IPv6, or are
    /// not.
    pub(crate) silent: Vec<(Box<str>, bool)>,
    /// The whole name that it is of; empty where nothing was found.
    pub(crate) whole: Box<str>,
    /// Those that were to be tried before it. DNS says that there are none.
    pub(crate) passed: Vec<Box<str>>,
    /// Those that were to be tried before it, and for which DNS failed.
    pub(crate) failed: Vec<(Box<str>, Unanswered)>,
}

/// DNS did not answer, or said that it cannot.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("{0}")]
pub(crate) struct Unanswered(pub(crate) String);

/// Asks DNS.
#[derive(Debug)]
pub struct Resolver {
    servers: Vec<SocketAddr>,
    timeout: Option<Duration>,
    settled: Mutex<Option<(Instant, Arc<Settled>)>>,
}

impl Resolver {
    /// Asks these servers; none: those of `/etc/resolv.conf`, as it is at the time, and `/etc/hosts` first.
    pub fn new(servers: Vec<SocketAddr>) -> Self {
        Self {
            servers,
            timeout: None,
            settled: Mutex::default(),
        }
    }

    /// Gives each server this long for one attempt, instead of the system's timeout.
    #[must_use]
    pub fn with_timeout(self, timeout: Duration) -> Self {
        let timeout = Some(timeout);
        Self { timeout, ..self }
    }

    pub(crate) async fn ask(&self, name: &DnsName) -> Result<Answer, Unanswered> {
        let settled = self.settled().await?;
        match name {
            DnsName::Host { name, port } => settled.host(name, *port).await,
            DnsName::Service(name) => settled.service(name).await,
        }
    }

    async fn settled(&self) -> Result<Arc<Settled>, Unanswered> {
        if let Some((since, settled)) = &*self.lock()
            && since.elapsed() < SETTINGS_LAST
        {
            return Ok(settled.clone());
        }
        let (servers, timeout) = (self.servers.clone(), self.timeout);
        // Files are read.
        let making = tokio::task::spawn_blocking(move || Settled::new(servers, timeout));
        let made = making
            .await
            .map_err(|ended| Unanswered(ended.to_string()))?;
        let settled = Arc::new(made);
        *self.lock() = Some((Instant::now(), settled.clone()));
        Ok(settled)
    }

    fn lock(&self) -> std::sync::MutexGuard<'_, Option<(Instant, Arc<Settled>)>> {
        self.settled.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

/// A way to ask, by the settings of one moment.
#[derive(Debug)]
struct Settled {
    client: Client,
    hosts: Hosts,
}

/// The addresses of a host.
#[derive(Debug, Default)]
struct Host {
    addresses: Vec<IpAddr>,
    ttl: Option<u32>,
    /// Those of IPv6, or the others, could not be asked for.
    silent: Option<bool>,
}

impl Settled {
    fn new(servers: Vec<SocketAddr>, timeout: Option<Duration>) -> Self {
        let mut settings = match servers.is_empty() {
            true => Settings::from_system(),
            false => Settings::with_servers(servers),
        };
        settings.timeout = timeout.unwrap_or(settings.timeout);
        Self::with(settings, &std::fs::read("/etc/hosts").unwrap_or_default())
    }

    fn with(settings: Settings, hosts_file: &[u8]) -> Self {
        let mut hosts = Hosts::default();
        // Valid UTF-8 in memory is always readable, and invalid lines are skipped.
        let _ = hosts.read_hosts_conf(String::from_utf8_lossy(hosts_file).as_bytes());
        let client = Client::new(settings);
        Self { client, hosts }
    }

    /// The whole names that `text` may stand for, in the order to try them.
    fn candidates(&self, text: &str) -> Result<Vec<Candidate>, Unanswered> {
        let name = absolute_name(text);
        let name = name.ok_or_else(|| Unanswered(format!("{text} is not a valid DNS name")))?;
        // What `/etc/hosts` has is meant as it is written, before any domain is added.
        if self.known(&name).is_some() {
            let is_searched = false;
            return Ok(vec![Candidate { name, is_searched }]);
        }
        Ok(self.client.settings.candidates(text, &name))
    }

    /// Looks up the candidates for `text` until one `exists`, and notes in the answer how the others
    /// ended. As in glibc, SERVFAIL continues the search, while a timeout or another error skips
    /// the rest of the search list, but not the name as it is written.
    async fn search<T, F: Future<Output = Result<T, QueryError>>>(
        &self,
        text: &str,
        lookup: impl Fn(Name) -> F,
        exists: fn(&T) -> bool,
    ) -> Result<(Answer, Option<T>), Unanswered> {
        let (mut answer, mut last) = (Answer::default(), None);
        let mut abandoned: Option<QueryError> = None;
        for Candidate { name, is_searched } in self.candidates(text)? {
            let whole = name.to_ascii().into();
            let result = match abandoned.clone().filter(|_| is_searched) {
                Some(error) => Err(error),
                None => lookup(name).await,
            };
            match result {
                Ok(found) if exists(&found) => {
                    return Ok((Answer { whole, ..answer }, Some(found)));
                }
                Ok(nothing) => {
                    answer.passed.push(whole);
                    last = Some(nothing);
                }
                Err(error) => {
                    answer.failed.push((whole, Unanswered(error.text.clone())));
                    if is_searched && !error.continues_search {
                        abandoned = Some(error);
                    }
                }
            }
        }
        Ok((answer, last))
    }

    async fn addresses(&self, name: &Name) -> Result<Host, QueryError> {
        if let Some(host) = self.known(name) {
            return Ok(host);
        }
        let types: &[RecordType] = match self.client.settings.no_aaaa {
            true => &[RecordType::A],
            false => &[RecordType::A, RecordType::AAAA],
        };
        let mut results = self.client.lookup(name, types).await.into_iter();
        let mut next = || results.next().unwrap_or_else(|| Ok(Records::default()));
        let (v4, mut v6) = (next(), next());
        let silent = match (&v4, &v6) {
            (Err(_), Ok(_)) => Some(false),
            (Ok(_), Err(_)) => Some(true),
            _ => None,
        };
        if let (Err(_), Ok(v6)) = (&v4, &mut v6) {
            // Addresses without a way to them are for hosts that surely have no others.
            v6.data.retain(|data| data.ip_addr().is_some_and(is_routed));
        }
        let (v4, v6) = match (v4, v6) {
            (Err(fault), Err(_)) => return Err(fault),
            // That there are none of one kind says nothing of the other.
            (Err(fault), Ok(none)) | (Ok(none), Err(fault)) if none.data.is_empty() => {
                // The server does respond, so the search goes on.
                let continues_search = fault.continues_search || types.len() > 1;
                return Err(QueryError {
                    continues_search,
                    ..fault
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
            silent,
        })
    }

    /// What `/etc/hosts` says to a name; then DNS is not asked for it.
    fn known(&self, name: &Name) -> Option<Host> {
        let [v4, v6] = [RecordType::A, RecordType::AAAA].map(|kind| {
            let query = Query::query(name.clone(), kind);
            let lookup = self.hosts.lookup_static_host(&query);
            let records = lookup.iter().flat_map(|lookup| lookup.answers());
            let addresses = records.filter_map(|record| record.data.ip_addr());
            addresses.collect::<Vec<_>>()
        });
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

    async fn host(&self, text: &str, port: u16) -> Result<Answer, Unanswered> {
        let lookup = |name: Name| async move { self.addresses(&name).await };
        let exists = |host: &Host| !host.addresses.is_empty();
        let (answer, host) = self.search(text, lookup, exists).await?;
        let host: Host = host.unwrap_or_default();
        let found = host.addresses.iter().map(|address| Found {
            priority: 0,
            address: SocketAddr::new(*address, port),
            weight: 1,
            target: "".into(),
        });
        Ok(Answer {
            found: in_order(found),
            ttl: seconds(host.ttl),
            silent: host.silent.map(|of| ("".into(), of)).into_iter().collect(),
            ..answer
        })
    }

    async fn service(&self, text: &str) -> Result<Answer, Unanswered> {
        let lookup = |name: Name| async move {
            let mut results = self.client.lookup(&name, &[RecordType::SRV]).await;
            results.remove(0)
        };
        let exists = |records: &Records| !records.data.is_empty();
        let (mut answer, records) = self.search(text, lookup, exists).await?;
        let records: Records = records.unwrap_or_default();
        let services = records.data.iter().filter_map(|data| match data {
            // The root is nobody: there is decidedly no such service (RFC 2782).
            RData::SRV(service) if !service.target.is_root() => Some(service),
            _ => None,
        });
        let services: Vec<_> = services.collect();
        let asked = stream::iter(targets(&services)).map(|target| async move {
            let host = self.addresses(&target).await;
            (target, host)
        });
        let mut hosts = pin!(asked.buffered(TARGETS_AT_ONCE));
        let ranks: BTreeSet<u16> = services.iter().map(|service| service.priority).collect();
        let rank = |of: u16| ranks.range(..of).count() as u32;
        let (mut found, mut fault, mut ttl) = (Vec::new(), None, records.ttl);
        while found.len() < ENDPOINTS_MAX
            && let Some((target, host)) = hosts.next().await
        {
            let label: Box<str> = target.to_ascii().into();
            let host = match host {
                Ok(host) => host,
                Err(why) => {
                    let both = [(label.clone(), false), (label, true)];
                    answer.silent.extend(both);
                    fault.get_or_insert(Unanswered(why.text));
                    continue;
                }
            };
            answer
                .silent
                .extend(host.silent.map(|of| (label.clone(), of)));
            ttl = ttl.into_iter().chain(host.ttl).min();
            for service in services.iter().filter(|one| one.target == target) {
                let room = ENDPOINTS_MAX - found.len();
                found.extend(host.addresses.iter().take(room).map(|address| Found {
                    priority: rank(service.priority),
                    address: SocketAddr::new(*address, service.port),
                    weight: u32::from(service.weight).max(1),
                    target: label.clone(),
                }));
            }
        }
        let found = in_order(found);
        // Those that DNS did not tell of may be there.
        if found.is_empty()
            && let Some(fault) = fault
        {
            return Err(fault);
        }
        Ok(Answer {
            found,
            ttl: seconds(ttl),
            ..answer
        })
    }
}

/// The hosts of a service, each once. The first choices come first: of more endpoints than a cluster
/// uses, the others are left out.
fn targets(services: &[&SRV]) -> Vec<Name> {
    let targets = services.iter().map(|one| (one.priority, &one.target));
    let targets: BTreeSet<(u16, &Name)> = targets.collect();
    let mut seen = BTreeSet::new();
    let targets = targets.into_iter().map(|(_, target)| target);
    let targets = targets.filter(|target| seen.insert(*target));
    targets.take(TARGETS_MAX).cloned().collect()
}

fn seconds(ttl: Option<u32>) -> Option<Duration> {
    ttl.map(|ttl| Duration::from_secs(ttl.into()))
}

/// The addresses of a host that this machine can use, in an order that does not depend on the answer's:
/// that one rotates, and there may be too many.
fn usable(
    v4: impl IntoIterator<Item = IpAddr>,
    v6: impl IntoIterator<Item = IpAddr>,
) -> Vec<IpAddr> {
    let mut addresses: Vec<IpAddr> = v4.into_iter().collect();
    let alone = addresses.is_empty();
    let others = v6.into_iter();
    addresses.extend(others.filter(|address| alone || is_routed(*address)));
    addresses.sort_unstable();
    addresses
}

/// In an order that does not depend on the answer's, which rotates; of two with one address the first.
/// Without those that nobody can connect to, which the config does not take either: `0.0.0.0` would be
/// this very node.
pub(crate) fn in_order(found: impl IntoIterator<Item = Found>) -> Vec<Found> {
    let mut found: Vec<Found> = found.into_iter().collect();
    found.sort_unstable();
    let mut seen = BTreeSet::new();
    found.retain(|Found { address, .. }| {
        address.port() > 0 && !address.ip().is_unspecified() && seen.insert(*address)
    });
    found
}

/// Whether this machine has a way to the address. Nothing is sent.
fn is_routed(address: IpAddr) -> bool {
    let socket = UdpSocket::bind((Ipv6Addr::UNSPECIFIED, 0));
    socket.is_ok_and(|socket| socket.connect((address, 53)).is_ok())
}

#[cfg(test)]
mod tests;
