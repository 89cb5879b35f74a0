//! Resolves outside names through the servers in the workload's `resolv.conf`.

use std::fs::File;
use std::io::{self, Read as _};
use std::net::SocketAddr;
use std::os::fd::OwnedFd;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::{Duration, Instant};

use futures_util::future::{BoxFuture, join_all};
use parking_lot::Mutex;
use proxy_dns::server::forward::{ResolvConf, SocketFactory, Upstreams, addresses_in};
use proxy_dns::server::{Answer, Query, Transport};
use socket2::Type;

use crate::addresses::HOLDER_MARK;
use crate::egress::Egress;
use crate::namespace::Namespace;
use crate::sockets;

/// How long the file is cached.
const FILE_TTL: Duration = Duration::from_secs(1);
/// A container can write its file, so the rest is ignored.
const FILE_BYTES_MAX: u64 = 16 * 1024;

#[derive(Debug)]
pub(crate) struct OutsideResolver {
    path: PathBuf,
    cached: Mutex<(Instant, Arc<ResolvConf>)>,
    upstreams: Upstreams,
    egress: Arc<Egress>,
}

impl OutsideResolver {
    pub(crate) fn new(path: PathBuf, upstreams: Upstreams, egress: Arc<Egress>) -> Self {
        Self {
            cached: Mutex::new((Instant::now(), read(&path))),
            path,
            upstreams,
            egress,
        }
    }

    pub(crate) fn settings(&self) -> Arc<ResolvConf> {
        let mut cached = self.cached.lock();
        if cached.0.elapsed() > FILE_TTL {
            *cached = (Instant::now(), read(&self.path));
        }
        Arc::clone(&cached.1)
    }

    /// Whether the file names `server` now. The workload uses a new one before the cache expires.
    pub(crate) fn has_server(&self, server: SocketAddr) -> bool {
        let mut cached = self.cached.lock();
        *cached = (Instant::now(), read(&self.path));
        cached.1.servers.contains(&server)
    }

    /// The addresses in the response are permitted, if their name is, before it is returned.
    pub(super) async fn forward(&self, query: &Query) -> Vec<u8> {
        let settings = self.settings();
        let response = self
            .upstreams
            .forward(query, query.transport(), &settings.servers)
            .await;
        if let Some(addresses) = addresses_in(&response) {
            self.egress.learn(query.name(), &addresses);
            if let Some(label) = searched_label(query.name(), &settings.search) {
                self.egress.learn(label, &addresses);
            }
            if let Err(error) = self.egress.apply().await {
                tracing::warn!("failed to apply the egress list: {error}");
                return query.respond(&Answer::Unavailable);
            }
        }
        response
    }

    /// Whether `host` has an address, in a search domain or as it is.
    pub(super) async fn finds(&self, host: &str) -> bool {
        let settings = self.settings();
        let mut names = vec![host.to_owned()];
        names.extend(settings.search.iter().map(|it| format!("{host}.{it}")));
        let mut lookups = Vec::new();
        for name in &names {
            lookups.push(self.upstreams.addresses(name, &settings.servers));
        }
        !join_all(lookups).await.concat().is_empty()
    }

    /// Resolves the names in the `egress` list, which a container may have done before this holder
    /// attached it.
    pub(crate) async fn learn_listed_names(&self) {
        let servers = &self.settings().servers;
        let lookups = self
            .egress
            .unresolved_names()
            .into_iter()
            .map(|name| async move {
                let addresses = self.upstreams.addresses(&name, servers).await;
                self.egress.learn(&name, &addresses);
            });
        join_all(lookups).await;
    }
}

/// The bare name to which a resolver may have appended a search domain.
fn searched_label<'a>(name: &'a str, search: &[String]) -> Option<&'a str> {
    let (label, domain) = name.split_once('.')?;
    search.iter().any(|it| it == domain).then_some(label)
}

fn read(path: &Path) -> Arc<ResolvConf> {
    let mut bytes = Vec::new();
    if let Err(error) =
        File::open(path).and_then(|it| it.take(FILE_BYTES_MAX).read_to_end(&mut bytes))
    {
        tracing::debug!(path = %path.display(), %error, "could not read resolv.conf");
    }
    Arc::new(ResolvConf::parse(&String::from_utf8_lossy(&bytes)))
}

/// An engine's resolver is reachable only from inside, or responds by the source address.
impl SocketFactory for Namespace {
    fn socket(
        &self,
        server: SocketAddr,
        transport: Transport,
    ) -> BoxFuture<'_, io::Result<OwnedFd>> {
        let kind = match transport {
            Transport::Udp => Type::DGRAM,
            Transport::Tcp => Type::STREAM,
        };
        Box::pin(self.call(move || {
            let socket = sockets::unbound(server.ip(), kind)?;
            socket.set_mark(HOLDER_MARK)?;
            Ok(socket.into())
        }))
    }
}
