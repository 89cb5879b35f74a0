//! The data plane: the proxy and everything that it needs to serve.
//!
//! It starts first, from the files on disk, and outlives restarts of the control plane.

use std::sync::Arc;

use mesh_gossip::KeyRing;
use mesh_health::Reports;
use mesh_identity::CredentialsDir;
use node_base::options::NodeOptions;
use node_base::state::active_config::ActiveConfig;
use node_base::state::event_log::EventLog;
use node_config::persist;
use node_config::plugins::cache::ModuleCache;
use node_config::safety::supervisor::ConfigSupervisor;
use node_mesh::reports::{LocalReports, Replayer, TrafficLog};
use node_proxy::acme::local::LocalCertificates;
use node_proxy::discovery::dns;
use node_proxy::discovery::health::SavedFailures;
use node_proxy::discovery::registrations::Registrations;
use node_proxy::reconcile::listener_statuses;
use node_proxy::watchdog;
use node_services::certificates::CertificateKeeper;
use node_services::host::{HostSources, ServiceHost};
use node_services::sessions::Sessions;
use node_services::settings::LocalSettings;
use node_trust::secrets::data_keys::DataKeys;
use proxy_config::compiled::TargetNode;
use proxy_dns::DnsDiscovery;
use proxy_filters::NodeContext;
use proxy_filters::session_store::Realms;
use proxy_filters::shares::ShareExchange;
use proxy_server::{ProxyOptions, ProxyServer, ReservedPorts, ServiceOptions};
use tls::service::ServiceCertificates;
use tokio::signal::unix::{SignalKind, signal};
use tokio::sync::watch;

use crate::error::RunError;
use crate::{file_limit, key_files};

/// Clones share the same proxy.
#[derive(Clone)]
pub(crate) struct DataPlane {
    pub(crate) proxy: Arc<ProxyServer>,
    pub(crate) traffic: TrafficLog,
    pub(crate) shares: Arc<ShareExchange>,
    pub(crate) realms: Arc<Realms>,
    pub(crate) gossip_keys: KeyRing,
    pub(crate) data_keys: DataKeys,
    pub(crate) certificates: LocalCertificates,
    pub(crate) modules: Arc<ModuleCache>,
    pub(crate) active: watch::Sender<Arc<ActiveConfig>>,
    pub(crate) registrations: Arc<Registrations>,
    pub(crate) dns: Arc<DnsDiscovery>,
    /// The endpoints that were failing when this run of the control plane began.
    pub(crate) failures: SavedFailures,
    pub(crate) supervisor: Arc<ConfigSupervisor>,
    pub(crate) events: EventLog,
    pub(crate) services: Arc<ServiceHost>,
    pub(crate) service_tls: ServiceCertificates,
}

impl DataPlane {
    /// Starts the proxy with the last-known-good config and endpoints.
    pub(crate) async fn start(options: &NodeOptions) -> Result<Self, RunError> {
        let gossip_keys = key_files::gossip_keys(options).await?;
        let data_keys = DataKeys::load(&options.data_dir, gossip_keys.clone());
        let filters = filter_context(options, &gossip_keys, &data_keys);
        let modules = Arc::new(ModuleCache::new(&options.data_dir));
        let (sessions, service_tls) = (Sessions::new(), ServiceCertificates::default());
        let proxy = Arc::new(ProxyServer::start(ProxyOptions {
            workers: options.workers,
            files_roots: options.files_roots.clone(),
            connections: file_limit::clients_max(),
            cluster_capacity: file_limit::cluster_capacity(),
            data_dir: Some(options.data_dir.clone()),
            private_keys: Arc::new(data_keys.clone()),
            modules: modules.clone(),
            node: filters.clone(),
            service_certificates: service_tls.clone(),
            services: service_options(options, &sessions),
            reserved: reserved_ports(options),
            ..ProxyOptions::default()
        })?);
        reopen_logs_on_signal(&proxy)?;
        let certificates = LocalCertificates::restore(&options.data_dir, &proxy, data_keys.clone());
        let events = EventLog::default();
        let (data_dir, name) = (&options.data_dir, options.name.clone());
        let supervisor = Arc::new(ConfigSupervisor::open(data_dir, name, events.clone()));
        watchdog::start(&supervisor, proxy.liveness())?;
        let mut active = persist::restore(&options.target(), &supervisor, &data_keys);
        let registrations = restore_registrations(options);
        registrations.restore(&proxy, &active.compiled.config);
        let config = Arc::clone(&active.compiled.config);
        let dns = dns::start(options, &proxy, &config, dns::from_disk(options));
        let failures = restore_failures(options, &proxy);
        if active.has_config() && options.config_gate.is_none() {
            resume(&proxy, &mut active).await;
        }
        let active = watch::Sender::new(Arc::new(active));
        let keys = data_keys.clone();
        let sources = HostSources {
            proxy: Arc::clone(&proxy),
            active: active.subscribe(),
            sessions,
            data_keys: data_keys.clone(),
            settings: LocalSettings::new(options, active.subscribe(), keys, events.clone()),
            certificates: CertificateKeeper::restore(
                options,
                service_tls.clone(),
                active.subscribe(),
            ),
        };
        Ok(Self {
            services: Arc::new(ServiceHost::start(options, sources)?),
            traffic: TrafficLog::new(proxy.metrics(), active.subscribe()),
            proxy,
            shares: filters.shares,
            realms: filters.realms,
            gossip_keys,
            data_keys,
            certificates,
            modules,
            active,
            registrations: Arc::new(registrations),
            dns: Arc::new(dns),
            failures,
            supervisor,
            events,
            service_tls,
        })
    }

    pub(crate) fn local_reports(
        &self,
        verdicts: watch::Receiver<Arc<Reports>>,
        target: TargetNode,
    ) -> LocalReports {
        let active = self.active.subscribe();
        let replayer = Replayer::new(Arc::clone(&self.proxy), active.clone(), target);
        LocalReports::new(self.traffic.clone(), active, verdicts, replayer)
    }

    pub(crate) fn has_config(&self) -> bool {
        self.active.borrow().has_config()
    }

    /// The data plane for the next run of the control plane. DNS discovery starts over from its
    /// current results, because its lookups in flight are aborted with this run.
    pub(crate) fn for_restart(&self, options: &NodeOptions) -> Self {
        let config = Arc::clone(&self.active.borrow().compiled.config);
        let dns = dns::start(options, &self.proxy, &config, self.dns.saved());
        Self {
            dns: Arc::new(dns),
            failures: SavedFailures::load(&options.data_dir),
            ..self.clone()
        }
    }
}

fn filter_context(options: &NodeOptions, gossip_keys: &KeyRing, keys: &DataKeys) -> NodeContext {
    NodeContext {
        name: options.name.to_string().into(),
        cache_dir: Some(options.data_dir.join("filters")),
        shares: Arc::new(ShareExchange::new(hash_secret(options, gossip_keys))),
        secrets: Some(Arc::new(keys.clone())),
        ..NodeContext::default()
    }
}

/// Serves the last-known-good config.
async fn resume(proxy: &ProxyServer, active: &mut ActiveConfig) {
    let config = Arc::clone(&active.compiled.config);
    active.set_listeners(listener_statuses(proxy.resume(config).await));
    active.log_failed_listeners();
    let (revision, listeners) = (active.revision(), active.listeners.len());
    tracing::info!(%revision, listeners, "serving the last-known-good config");
}

fn restore_failures(options: &NodeOptions, proxy: &ProxyServer) -> SavedFailures {
    let failures = SavedFailures::load(&options.data_dir);
    failures.restore(proxy);
    failures
}

fn restore_registrations(options: &NodeOptions) -> Registrations {
    Registrations::from_disk(&options.data_dir).unwrap_or_else(|error| {
        tracing::error!(%error, "failed to load the cached registered endpoints");
        Registrations::empty()
    })
}

fn reserved_ports(options: &NodeOptions) -> ReservedPorts {
    let mut reserved = ReservedPorts::default();
    for (name, port) in options.ports() {
        for address in port.listen.iter().filter_map(|it| it.socket_addr()) {
            reserved.add(address, name == "gossip");
        }
    }
    reserved
}

/// Without the built-in CA, the proxy opens no socket for services.
fn service_options(options: &NodeOptions, sessions: &Sessions) -> Option<ServiceOptions> {
    options.has_builtin_ca.then(|| {
        let (addresses, callers) = (&options.services, Arc::new(sessions.clone()));
        let bind = addresses.service_port(&options.addresses.gossip);
        ServiceOptions {
            has_dns: addresses.dns_address().is_some(),
            ..ServiceOptions::new(Some(bind), addresses.range, callers)
        }
    })
}

/// The secret that hashes rate limit keys, which all nodes must share. With the built-in CA it
/// outlasts the gossip key. The control plane reports credentials that cannot be read.
fn hash_secret(options: &NodeOptions, gossip_keys: &KeyRing) -> [u8; 16] {
    let credentials = CredentialsDir::of_node(&options.data_dir).load();
    let keys = credentials.ok().flatten().and_then(|it| it.gossip_keys);
    let secret = keys.and_then(|keys| keys.hash_secret.0.first_chunk().copied());
    secret.unwrap_or_else(|| gossip_keys.hash_secret())
}

/// Reopens the access log files on SIGUSR1, as Envoy and nginx do, and on SIGHUP, which is what
/// most logrotate scripts send.
fn reopen_logs_on_signal(proxy: &Arc<ProxyServer>) -> std::io::Result<()> {
    for (name, kind) in [
        ("SIGUSR1", SignalKind::user_defined1()),
        ("SIGHUP", SignalKind::hangup()),
    ] {
        let (mut signals, proxy) = (signal(kind)?, Arc::downgrade(proxy));
        tokio::spawn(async move {
            while let Some(proxy) = signals.recv().await.and_then(|()| proxy.upgrade()) {
                proxy.reopen_access_logs();
                tracing::info!(
                    signal = name,
                    "reopening access log files; config and certificates reload automatically"
                );
            }
        });
    }
    Ok(())
}
