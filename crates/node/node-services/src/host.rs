//! Assembles what a node needs to host and call services, and starts its tasks.
//!
//! These parts belong to the data plane. They keep running while the control plane restarts and
//! while the proxy drains, on a thread of their own, where no local client can delay gossip or Raft.

use std::io;
use std::net::{IpAddr, SocketAddr};
use std::sync::Arc;
use std::time::Duration;

use lifecycle::{Executor, Tasks};
use mesh_identity::Role;
use node_base::options::NodeOptions;
use node_base::state::active_config::ActiveConfig;
use node_base::state::info::NodeInfo;
use node_proxy::discovery::registrations::Registrations;
use node_trust::identity::local::LocalIdentity;
use node_trust::secrets::data_keys::DataKeys;
use proxy_server::ProxyServer;
use tokio::sync::watch;

use crate::catalog::{Catalog, Listed};
use crate::certificates::CertificateKeeper;
use crate::dns::{self, DnsTask};
use crate::health::{Conditions, HealthTracker, Hosts};
use crate::instances::LocalInstances;
use crate::keys::copies::Copies;
use crate::keys::followers::FollowerReports;
use crate::problems::Problems;
use crate::registrar::Registrar;
use crate::sessions::{SessionHandles, Sessions};
use crate::settings::{Coordinator, LocalSettings};
use crate::statics::StaticInstances;

/// The wait after one of the proxy's service sockets could not be bound.
const BIND_RETRY_DELAY: Duration = Duration::from_secs(2);

/// The parts that the proxy needed before it started.
pub struct HostSources {
    pub proxy: Arc<ProxyServer>,
    pub active: watch::Receiver<Arc<ActiveConfig>>,
    pub sessions: Sessions,
    pub settings: LocalSettings,
    pub certificates: CertificateKeeper,
    pub data_keys: DataKeys,
}

/// The running parts.
pub struct ServiceHost {
    pub certificates: CertificateKeeper,
    pub catalog: Catalog,
    pub problems: Problems,
    pub settings: LocalSettings,
    pub tasks: Tasks,
    pub instances: LocalInstances,
    pub followers: FollowerReports,
    conditions: watch::Sender<Conditions>,
    identity: watch::Sender<Option<LocalIdentity>>,
    executor: Executor,
    zone: Option<String>,
}

impl ServiceHost {
    /// Without the built-in CA only the socket is served, so that `skein run` learns the remedy.
    pub fn start(options: &NodeOptions, sources: HostSources) -> io::Result<Self> {
        let HostSources {
            proxy,
            active,
            sessions,
            settings,
            certificates,
            data_keys,
        } = sources;
        dns::release_stored(dns_address(options));
        let conditions = watch::Sender::default();
        let (dns_error, dns_errors) = watch::channel(None);
        let instances = LocalInstances::new(options.name.clone(), proxy.clone(), active.clone());
        let catalog = Catalog {
            listeners: proxy.service_listeners(),
            conditions: conditions.subscribe(),
            unreachable: watch::Sender::default(),
            proxy,
            active,
        };
        let host = Self {
            followers: FollowerReports {
                followers: sessions.followers(),
                active: catalog.active.clone(),
            },
            problems: Problems {
                has_builtin_ca: options.has_builtin_ca,
                catalog: catalog.clone(),
                sessions: sessions.clone(),
                table: instances.table(),
                dns: dns_errors,
                settings: settings.clone(),
            },
            settings,
            certificates,
            catalog,
            tasks: Tasks::default(),
            instances,
            conditions,
            identity: watch::Sender::default(),
            executor: Executor::start("services")?,
            zone: options.zone.clone(),
        };
        host.executor.enter(|| {
            host.start_sessions(options, sessions, data_keys);
            let link = drive_server_link(host.identity.subscribe());
            host.tasks.spawn("server link", link);
            if options.has_builtin_ca {
                host.start_serving(options, dns_error);
            }
        });
        Ok(host)
    }

    /// The source of instance health for one run of the health task.
    pub fn health(&self, relayed: watch::Receiver<Hosts>) -> HealthTracker {
        let (conditions, unreachable) = (self.conditions.clone(), self.catalog.unreachable.clone());
        HealthTracker::new(
            &self.instances,
            self.zone.clone(),
            self.certificates.clone(),
            relayed,
            conditions,
            unreachable,
        )
    }

    /// Whether a Service has instances elsewhere, but none with the labels of one here. Callers
    /// avoid a node that has left unless the whole Service depends on it.
    pub fn hosts_whole_subset(&self) -> bool {
        let node = self.instances.node();
        let is_here = |it: &Listed| it.endpoint.instance.iter().any(|it| it.node == *node);
        self.catalog.config().services.values().any(|service| {
            let listed = self.catalog.instances_of(service).into_iter();
            let eligible = listed.filter(|it| it.condition.is_eligible());
            let (here, others): (Vec<_>, Vec<_>) = eligible.partition(is_here);
            let is_unique = |own: &Listed| {
                others
                    .iter()
                    .all(|it| it.endpoint.labels != own.endpoint.labels)
            };
            !others.is_empty() && here.iter().any(is_unique)
        })
    }

    /// Sets the identity with which the store calls of services are relayed. On a server, this
    /// also starts its link.
    pub fn relay_keys_as(&self, identity: LocalIdentity) {
        self.identity.send_replace(Some(identity));
    }

    /// The task that registers instances during one run of the control plane. Other nodes reach
    /// this one at `advertised`.
    pub fn register(
        &self,
        options: &NodeOptions,
        identity: LocalIdentity,
        advertised: IpAddr,
        registrations: Arc<Registrations>,
    ) -> impl Future<Output = ()> + use<> {
        let registrar = Registrar {
            identity,
            node: options.target(),
            advertised,
            table: self.instances.table(),
            listeners: self.catalog.listeners.clone(),
            registrations,
            bound: None,
        };
        registrar.run()
    }

    /// The task that obtains restart permits during one run of the control plane.
    pub fn coordinator(&self, info: &NodeInfo, identity: LocalIdentity) -> Coordinator {
        Coordinator {
            settings: self.settings.clone(),
            catalog: self.catalog.clone(),
            identity,
            labels: info.options.target().labels,
            generation: info.generation,
        }
    }

    fn start_sessions(&self, options: &NodeOptions, sessions: Sessions, data_keys: DataKeys) {
        let handles = SessionHandles {
            socket: options.services.socket.clone(),
            node: options.target(),
            catalog: self.catalog.clone(),
            dns: dns_address(options),
            identity: self.identity.subscribe(),
            copies: Copies::new(options, self.catalog.active.clone(), data_keys),
            settings: self.settings.clone(),
            certificates: self.certificates.clone(),
            instances: self.instances.clone(),
        };
        self.tasks.spawn("service sessions", sessions.run(handles));
    }

    fn start_serving(&self, options: &NodeOptions, dns_error: watch::Sender<Option<String>>) {
        let statics = StaticInstances {
            instances: self.instances.clone(),
            certificates: self.certificates.clone(),
        };
        let statics = statics.run(options.target(), self.catalog.active.clone());
        self.tasks.spawn("static instances", statics);
        self.tasks.spawn("settings", self.settings.clone().run());
        self.tasks
            .spawn("saved settings", self.settings.clone().save());
        let retries = retry_listeners(self.catalog.clone());
        self.tasks.spawn("service listener retries", retries);
        if let Some(address) = options.services.dns_address() {
            let dns = DnsTask {
                address,
                upstreams: options.dns_servers.clone(),
                catalog: self.catalog.clone(),
                error: dns_error,
            };
            self.tasks.spawn("DNS server", dns.run());
        }
    }
}

impl Drop for ServiceHost {
    fn drop(&mut self) {
        self.tasks.stop();
    }
}

fn dns_address(options: &NodeOptions) -> Option<SocketAddr> {
    (options.services.dns_address()).filter(|_| options.has_builtin_ca)
}

/// Binds the proxy's service sockets again while any has failed. Never returns.
async fn retry_listeners(mut catalog: Catalog) {
    loop {
        let failed = catalog.listeners.wait_for(|it| !it.errors.is_empty());
        if failed.await.map(drop).is_err() {
            return std::future::pending().await;
        }
        tokio::time::sleep(BIND_RETRY_DELAY).await;
        catalog.proxy.retry_service_listeners().await;
    }
}

/// A server's link mostly carries the store calls of services, which must not delay Raft, and which
/// go to other servers while the control plane is down. An agent drives its link itself.
async fn drive_server_link(mut identity: watch::Receiver<Option<LocalIdentity>>) {
    loop {
        let current = identity.borrow_and_update().clone();
        let drive = async {
            match current.filter(|it| it.profile().role == Role::Server) {
                Some(server) => server.link().clone().run().await,
                None => std::future::pending().await,
            }
        };
        tokio::select! {
            () = drive => {}
            Ok(()) = identity.changed() => {}
        }
    }
}
