//! One question to DNS, and what its answers amount to.
//!
//! Owns the settings (the system's, unless servers are given) and the search list. Never remembers an
//! answer: each question goes out.

use std::collections::BTreeSet;
use std::net::{IpAddr, Ipv6Addr, SocketAddr, UdpSocket};
use std::pin::pin;
use std::sync::{Arc, Mutex, PoisonError};
use std::time::{Duration, Instant};

use futures_util::{StreamExt as _, stream};
use hickory_resolver::config::{
    ConnectionConfig, NameServerConfig, ResolveHosts, ResolverConfig, ResolverOpts,
};
use hickory_resolver::net::runtime::TokioRuntimeProvider;
use hickory_resolver::net::{DnsError, NetError};
use hickory_resolver::proto::op::{Query, ResponseCode};
use hickory_resolver::proto::rr::rdata::SRV;
use hickory_resolver::proto::rr::{Name, RData, RecordType};
use hickory_resolver::system_conf::read_system_conf;
use hickory_resolver::{Hosts, TokioResolver};
use proxy_config::{DnsName, ENDPOINTS_MAX};
use serde::{Deserialize, Serialize};

/// So long the system's settings count before they are read anew.
const SETTINGS_LAST: Duration = Duration::from_secs(10);
/// A server that says nothing for so long is asked again, or another one.
const SILENCE_MAX: Duration = Duration::from_secs(2);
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
    /// Of a service, its record's weight, at least 1.
    pub weight: u32,
    /// Of a service, the host whose address it is; else empty.
    pub target: Box<str>,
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
}

/// DNS did not answer, or said that it cannot.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("{0}")]
pub(crate) struct Unanswered(pub(crate) String);

/// Asks DNS.
#[derive(Debug)]
pub struct Resolver {
    servers: Vec<SocketAddr>,
    settled: Mutex<Option<(Instant, Arc<Settled>)>>,
}

impl Resolver {
    /// Asks these servers; none: those of `/etc/resolv.conf`, as it is at the time, and `/etc/hosts` first.
    pub fn new(servers: Vec<SocketAddr>) -> Self {
        Self {
            servers,
            settled: Mutex::default(),
        }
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
        let servers = self.servers.clone();
        // Files are read.
        let making = tokio::task::spawn_blocking(move || Settled::new(&servers));
        let made = making
            .await
            .map_err(|ended| Unanswered(ended.to_string()))?;
        let settled = Arc::new(made.map_err(|fault| Unanswered(fault.to_string()))?);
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
    resolver: TokioResolver,
    hosts: Hosts,
    search: Vec<Name>,
    ndots: usize,
}

/// The records of one type.
#[derive(Debug, Default)]
struct Records {
    data: Vec<RData>,
    ttl: Option<u32>,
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
    fn new(servers: &[SocketAddr]) -> Result<Self, NetError> {
        let (config, options) = if servers.is_empty() {
            read_system_conf().unwrap_or_else(|_| {
                // As the system's own resolver does (resolv.conf(5)).
                let local = NameServerConfig::udp_and_tcp([127, 0, 0, 1].into());
                let config = ResolverConfig::from_parts(None, Vec::new(), vec![local]);
                (config, ResolverOpts::default())
            })
        } else {
            let servers = servers.iter().map(server).collect();
            let config = ResolverConfig::from_parts(None, Vec::new(), servers);
            (config, ResolverOpts::default())
        };
        let hosts = Hosts::from_system().unwrap_or_default();
        Self::with(config, options, hosts)
    }

    fn with(
        config: ResolverConfig,
        mut options: ResolverOpts,
        hosts: Hosts,
    ) -> Result<Self, NetError> {
        options.cache_size = 0;
        // It would look there for each kind of address by itself, and ask DNS for the other one.
        options.use_hosts_file = ResolveHosts::Never;
        options.timeout = options.timeout.min(SILENCE_MAX);
        let (search, ndots) = (config.search().to_vec(), options.ndots);
        let provider = TokioRuntimeProvider::default();
        let resolver = TokioResolver::builder_with_config(config, provider).with_options(options);
        Ok(Self {
            resolver: resolver.build()?,
            hosts,
            search,
            ndots,
        })
    }

    /// The whole names that `text` may stand for, in the order to try them.
    fn candidates(&self, text: &str) -> Result<Vec<Name>, Unanswered> {
        let malformed = |fault| Unanswered(format!("{text} is no name for DNS: {fault}"));
        let name = Name::from_ascii(text).map_err(malformed)?;
        let mut whole = name.clone();
        whole.set_fqdn(true);
        // What `/etc/hosts` has is meant as it is written, before any domain is added.
        if name.is_fqdn() || self.known(&whole).is_some() {
            return Ok(vec![whole]);
        }
        let below = self.search.iter();
        let mut names: Vec<Name> = below
            .filter_map(|domain| name.clone().append_domain(domain).ok())
            .collect();
        let dots = text.bytes().filter(|byte| *byte == b'.').count();
        let at = if dots >= self.ndots { 0 } else { names.len() };
        names.insert(at, whole);
        Ok(names)
    }

    /// The records of one type; none where DNS says so.
    async fn records(&self, name: &Name, of: RecordType) -> Result<Records, Unanswered> {
        // Another question may have left its answer there a moment ago.
        self.resolver.clear_cache();
        match self.resolver.lookup(name.clone(), of).await {
            Ok(lookup) => {
                let answers = lookup.answers();
                let wanted = answers.iter().filter(|record| record.record_type() == of);
                Ok(Records {
                    data: wanted.map(|record| record.data.clone()).collect(),
                    ttl: answers.iter().map(|record| record.ttl).min(),
                })
            }
            Err(NetError::Dns(DnsError::NoRecordsFound(none)))
                if matches!(
                    none.response_code,
                    ResponseCode::NXDomain | ResponseCode::NoError
                ) =>
            {
                Ok(Records {
                    data: Vec::new(),
                    ttl: none.negative_ttl,
                })
            }
            Err(fault) => Err(Unanswered(format!("{name} {of}: {fault}"))),
        }
    }

    async fn addresses(&self, name: &Name) -> Result<Host, Unanswered> {
        if let Some(host) = self.known(name) {
            return Ok(host);
        }
        let (v4, mut v6) = tokio::join!(
            self.records(name, RecordType::A),
            self.records(name, RecordType::AAAA)
        );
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
                return Err(fault);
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
        let addresses = usable(v4, v6);
        (!addresses.is_empty()).then(|| Host {
            addresses,
            ..Host::default()
        })
    }

    async fn host(&self, text: &str, port: u16) -> Result<Answer, Unanswered> {
        let (mut ttl, mut passed) = (None, Vec::new());
        for name in self.candidates(text)? {
            // A fault ends the search: the next name may be another host's.
            let host = self.addresses(&name).await?;
            ttl = host.ttl;
            let whole = name.to_ascii().into();
            if host.addresses.is_empty() {
                passed.push(whole);
                continue;
            }
            let found = host.addresses.iter().map(|address| Found {
                priority: 0,
                address: SocketAddr::new(*address, port),
                weight: 1,
                target: "".into(),
            });
            return Ok(Answer {
                found: in_order(found),
                ttl: seconds(ttl),
                silent: host.silent.map(|of| ("".into(), of)).into_iter().collect(),
                whole,
                passed,
            });
        }
        Ok(Answer {
            ttl: seconds(ttl),
            ..Answer::default()
        })
    }

    async fn service(&self, text: &str) -> Result<Answer, Unanswered> {
        let (mut records, mut answer) = (Records::default(), Answer::default());
        for name in self.candidates(text)? {
            records = self.records(&name, RecordType::SRV).await?;
            let whole = name.to_ascii().into();
            if !records.data.is_empty() {
                answer.whole = whole;
                break;
            }
            answer.passed.push(whole);
        }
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
                    fault.get_or_insert(why);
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

fn server(address: &SocketAddr) -> NameServerConfig {
    let mut ways = vec![ConnectionConfig::udp(), ConnectionConfig::tcp()];
    ways.iter_mut().for_each(|way| way.port = address.port());
    NameServerConfig::new(address.ip(), true, ways)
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
