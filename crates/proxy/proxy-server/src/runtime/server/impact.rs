//! Collects the workers' traffic samples, and replays them with this node's state.

use std::cell::{Cell, RefCell};
use std::collections::HashMap;
use std::io::ErrorKind;
use std::net::IpAddr;
use std::sync::Arc;
use std::time::{Duration, SystemTime, UNIX_EPOCH};

use mesh_report::report::NodeImpact;
use proxy_config::compiled::{
    CertificateSource, Cluster, CompiledConfig, Endpoint, Files, Listener,
};
use tls::{Leaf, PemSource};
use tokio::runtime::Handle;
use tokio::sync::oneshot;
use tokio::task::spawn_blocking;
use tokio::time::{Instant, timeout};

use super::ProxyServer;
use crate::certificates::managed::ManagedCertificates;
use crate::cluster::{LocalDialer, SharedClusters};
use crate::files::error::FileError;
use crate::files::name::FileName;
use crate::files::node::{FileInfo, NodeFiles};
use crate::replay::{Certificate, NodeState, replay};
use crate::runtime::command::Command;
use crate::sample::merge;

impl ProxyServer {
    /// What replacing the config `old` with `new` would do to the traffic of the last 15 minutes.
    /// No private key is read, and no data is sent to an upstream. It spends up to `connect_time`
    /// on connecting to endpoints that take over traffic.
    pub async fn impact(
        &self,
        old: Arc<CompiledConfig>,
        new: Arc<CompiledConfig>,
        connect_time: Duration,
    ) -> NodeImpact {
        let mut samples = Vec::new();
        for worker in &self.workers {
            let (reply, sample) = oneshot::channel();
            let _ = worker.send(Command::ReadSample(reply)).await;
            samples.extend(sample.await.ok().flatten());
        }
        let node = LiveNode {
            now: SystemTime::now(),
            clusters: self.metrics.sources().clusters.clone(),
            managed: self.managed_certificates.clone(),
            listeners: RefCell::default(),
            files: self.files.clone(),
            is_disk_stalled: Cell::new(false),
            dialer: self.local_dialer(),
            connect_time: Cell::new(connect_time),
        };
        let replaying = spawn_blocking(move || Some(replay(&merge(samples)?, &old, &new, &node)));
        replaying.await.ok().flatten().unwrap_or_default()
    }
}

struct LiveNode {
    now: SystemTime,
    clusters: SharedClusters,
    managed: ManagedCertificates,
    /// By the address of the compiled listener.
    listeners: RefCell<HashMap<usize, ListenerCertificates>>,
    files: Arc<NodeFiles>,
    /// A lookup has timed out, so no more are made.
    is_disk_stalled: Cell<bool>,
    dialer: LocalDialer,
    /// The time that remains for connections.
    connect_time: Cell<Duration>,
}

struct ListenerCertificates {
    /// `None` if one cannot be read.
    supplied: Option<Vec<Leaf>>,
    by_name: HashMap<String, Certificate>,
}

impl NodeState for LiveNode {
    fn now(&self) -> SystemTime {
        self.now
    }

    fn cluster(&self, key: &str) -> Option<Arc<Cluster>> {
        Some(
            self.clusters
                .get(key)?
                .endpoint_set
                .newest()?
                .cluster
                .clone(),
        )
    }

    fn refuses(&self, cluster: &Cluster, endpoint: &Endpoint) -> bool {
        let (time, started) = (self.connect_time.get(), Instant::now());
        if time.is_zero() {
            return false;
        }
        let dialer = self.dialer.for_cluster(&cluster.key);
        let connecting = dialer.connect(endpoint.address, endpoint.socket.as_deref());
        let result = Handle::current().block_on(async { timeout(time, connecting).await });
        self.connect_time
            .set(time.saturating_sub(started.elapsed()));
        // A Unix socket that does not exist is `NotFound`.
        let refusals = [ErrorKind::ConnectionRefused, ErrorKind::NotFound];
        matches!(result, Ok(Err(error)) if refusals.contains(&error.kind()))
    }

    fn file(&self, files: &Arc<Files>, name: FileName) -> Result<FileInfo, FileError> {
        if self.is_disk_stalled.get() {
            return Err(FileError::Timeout);
        }
        let found = Handle::current().block_on(self.files.probe(files.clone(), name));
        self.is_disk_stalled.set(found == Err(FileError::Timeout));
        found
    }

    fn start_page(&self, files: &Arc<Files>) -> Option<String> {
        let page = Handle::current().block_on(self.files.start_page(files.clone()));
        self.is_disk_stalled.set(page == Err(FileError::Timeout));
        page.ok()
    }

    fn certificate(&self, listener: &Listener, name: Option<&str>, local: IpAddr) -> Certificate {
        let mut listeners = self.listeners.borrow_mut();
        let known = listeners.entry(std::ptr::from_ref(listener).addr());
        let known = known.or_insert_with(|| ListenerCertificates {
            supplied: listener
                .tls
                .iter()
                .flat_map(|tls| &tls.certificates)
                .map(leaf)
                .collect(),
            by_name: HashMap::new(),
        });
        let Some(supplied) = &known.supplied else {
            return Certificate::Unknown("a certificate cannot be read");
        };
        // A client sends no server name for an IP address (RFC 6066, 3).
        let host = name.map_or_else(|| local.to_string(), str::to_owned);
        let select = |host: &String| self.select(listener, supplied, host, name.is_some());
        known.by_name.entry(host).or_insert_with_key(select).clone()
    }
}

impl LiveNode {
    /// Chooses in the order of `downstream::handshake`.
    fn select(
        &self,
        listener: &Listener,
        supplied: &[Leaf],
        host: &str,
        has_sni: bool,
    ) -> Certificate {
        let now = self
            .now
            .duration_since(UNIX_EPOCH)
            .unwrap_or_default()
            .as_secs();
        let is_strict = listener.tls.as_ref().is_some_and(|tls| tls.strict_sni);
        let matching = supplied.iter().filter(|it| has_sni && it.covers(host));
        let named = matching.min_by_key(|it| !it.lists(host));
        if named.is_none_or(|it| *it.validity.end() < now)
            && (has_sni || !is_strict)
            && let Some(managed) = self.managed(listener, host)
        {
            return managed;
        }
        match named.or_else(|| supplied.first().filter(|_| !is_strict)) {
            None => Certificate::Missing,
            Some(leaf) if !leaf.covers(host) => {
                Certificate::Invalid("the certificate is for another name")
            }
            Some(leaf) if *leaf.validity.end() < now => {
                Certificate::Invalid("the certificate has expired")
            }
            Some(leaf) if now < *leaf.validity.start() => {
                Certificate::Invalid("the certificate is not valid yet")
            }
            Some(leaf) => Certificate::Valid {
                issuer: leaf.issuer.clone(),
            },
        }
    }

    fn managed(&self, listener: &Listener, host: &str) -> Option<Certificate> {
        let issuer = listener.issuer()?.id.to_string();
        if self
            .managed
            .for_name(listener, host)
            .is_some_and(|it| it.valid_until().is_some())
        {
            return Some(Certificate::Valid { issuer });
        }
        let wildcard = host
            .split_once('.')
            .map(|(_, parent)| format!("*.{parent}"));
        let mut names = [host].into_iter().chain(wildcard.as_deref());
        let is_ordered = names.any(|name| listener.needs_certificate(&issuer, name));
        is_ordered.then_some(Certificate::Unknown("the certificate is not issued yet"))
    }
}

fn leaf(source: &CertificateSource) -> Option<Leaf> {
    const FIELD: &str = "certificate_chain";
    Leaf::read(&match source {
        CertificateSource::Files {
            certificate_chain, ..
        } => PemSource::new(FIELD, &**certificate_chain),
        CertificateSource::Secret {
            name,
            certificate_chain,
            ..
        } => PemSource::inline(
            FIELD,
            &format!("Secret/{name}"),
            certificate_chain.text().clone(),
        ),
    })
}
