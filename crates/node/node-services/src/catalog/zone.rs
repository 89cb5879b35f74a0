//! The catalog as DNS shows it, to a workload or to a client of the node's own server.

use std::net::{IpAddr, Ipv4Addr};
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use mesh_report::view::InstanceHealth;
use proxy_config::Address;
use proxy_config::compiled::{CompiledConfig, Endpoint, ResourceName, ServicePort};
use proxy_dns::server::{self, Answer, InstanceRecord, Query, Zone};
use proxy_server::CallerNetwork;
use tokio::sync::Mutex;
use tokio::time::timeout;

use super::{Catalog, Listed};

/// How long a query waits for the node's first config. Resolvers wait for 5 s.
const CONFIG_WAIT: Duration = Duration::from_secs(4);

/// Opening an address writes a file under the lock that applying a config needs too. Look-ups queue
/// here, so that a config waits for one at most.
static OPENING: Mutex<()> = Mutex::const_new(());

impl Catalog {
    /// Looks up a name for a workload of `namespace`. This is cancel safe.
    pub async fn look_up(&self, namespace: &str, name: &str) -> Answer {
        let zone = self.zone(Client::Workload, true);
        let answer = server::look_up_from(&zone, namespace, name).await;
        let Some(zone) = zone.completed().await else {
            return answer;
        };
        zone.qualify(server::look_up_from(&zone, namespace, name).await)
    }

    /// Looks up the name of a query to the node's own server.
    pub(crate) async fn answer(&self, query: &Query, is_local: bool) -> Answer {
        let client = if is_local {
            Client::Local
        } else {
            Client::Remote
        };
        loop {
            let has_config = self.active.borrow().has_config();
            let zone = self.zone(client, query.wants_ipv4());
            let mut answer = server::look_up(&zone, query.name()).await;
            if let Some(zone) = zone.completed().await {
                answer = zone.qualify(server::look_up(&zone, query.name()).await);
            }
            if has_config || answer == Answer::Outside {
                return answer;
            }
            let mut active = self.active.clone();
            let loaded = timeout(CONFIG_WAIT, active.wait_for(|it| it.has_config()));
            if !matches!(loaded.await, Ok(Ok(_))) {
                return Answer::Unavailable;
            }
        }
    }

    fn zone(&self, client: Client, wants_addresses: bool) -> ClientZone<'_> {
        ClientZone {
            catalog: self,
            config: self.config(),
            client,
            wants_addresses,
            sampled: OnceLock::new(),
        }
    }
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Client {
    Workload,
    /// On this machine's network.
    Local,
    /// On another machine, so its queries open no address.
    Remote,
}

/// The zone for one look-up.
struct ClientZone<'a> {
    catalog: &'a Catalog,
    config: Arc<CompiledConfig>,
    client: Client,
    wants_addresses: bool,
    /// The Service and its cluster's key, if the look-up has seen only a sample of its instances.
    sampled: OnceLock<(ResourceName, Arc<str>)>,
}

impl ClientZone<'_> {
    /// After a look-up that saw a sample: waits briefly for the rest, and returns a zone for another.
    async fn completed(&self) -> Option<Self> {
        let ((service, key), proxy) = (self.sampled.get()?, &self.catalog.proxy);
        let used = proxy.used_services();
        used.wait(service, || proxy.has_sample(key)).await;
        Some(self.catalog.zone(self.client, self.wants_addresses))
    }

    /// A sample cannot show that an instance does not exist.
    fn qualify(&self, answer: Answer) -> Answer {
        match answer {
            Answer::Absent if self.sampled.get().is_some() => Answer::Unavailable,
            answer => answer,
        }
    }

    fn find_port(&self, service: &ResourceName, name: Option<&str>) -> Option<&ServicePort> {
        let mut ports = self.config.services.get(service)?.all_ports.iter();
        ports.find(|port| name.is_none() || port.name.as_deref() == name)
    }

    fn record(&self, endpoint: &Endpoint) -> Option<InstanceRecord> {
        let instance = endpoint.instance.as_ref()?;
        let listens = match instance.address {
            Address::Ip(address) => Some(address),
            Address::Unix(_) | Address::Name(_) => None,
        };
        let is_routable = |ip: &IpAddr| !ip.is_loopback() && !ip.is_unspecified();
        let own_ip = listens.map(|address| address.ip()).filter(is_routable);
        let ip = match self.client {
            Client::Remote if instance.is_isolated() => return None,
            Client::Workload => None,
            Client::Local if instance.is_isolated() => None,
            Client::Local => own_ip,
            Client::Remote => own_ip.or_else(|| Some(instance.via.ip())),
        };
        Some(InstanceRecord {
            name: instance.name().into_owned(),
            ip,
            port: listens.map(|address| address.port()),
            weight: endpoint.weight,
            priority: endpoint.priority,
        })
    }
}

impl Zone for ClientZone<'_> {
    async fn addresses(
        &self,
        service: &ResourceName,
        instances: &[Option<&str>],
    ) -> Option<Vec<Ipv4Addr>> {
        if !self.wants_addresses {
            return Some(Vec::new());
        }
        let network = match self.client {
            Client::Workload => CallerNetwork::Workload,
            Client::Local | Client::Remote => CallerNetwork::Shared,
        };
        let instances: Vec<_> = instances.iter().map(|it| it.map(Arc::from)).collect();
        let proxy = &self.catalog.proxy;
        let open = || proxy.service_addresses(network, service, &instances);
        if self.client != Client::Remote && open().len() < instances.len() {
            let guard = OPENING.lock().await;
            let (proxy, service, instances) = (proxy.clone(), service.clone(), instances.clone());
            // In a task of its own, because it must not be cancelled.
            let opening = tokio::spawn(async move {
                proxy
                    .open_service_addresses(network, &service, &instances)
                    .await;
                drop(guard);
            });
            let _ = opening.await;
        }
        Some(open()).filter(|addresses| !addresses.is_empty())
    }

    fn port(&self, service: &ResourceName, name: Option<&str>) -> Option<u16> {
        self.find_port(service, name)?.numbers.first().copied()
    }

    /// As for calls, instances whose node seems down are the last resort: it may be restarting.
    fn instances(&self, service: &ResourceName, port: Option<&str>) -> Vec<InstanceRecord> {
        let port = self.find_port(service, port);
        if let Some(key) = port.map(|it| &it.outbound.key) {
            self.catalog.proxy.used_services().insert(service);
            if self.catalog.proxy.has_sample(key) {
                self.sampled.get_or_init(|| (service.clone(), key.clone()));
            }
        }
        let mut all = port.map_or_else(Vec::new, |it| self.catalog.instances_at(it));
        all.retain(|it| !it.is_unreachable);
        let has_eligible = all.iter().any(|it| it.condition.is_eligible());
        let is_usable = |it: &&Listed| match has_eligible {
            true => it.condition.is_eligible(),
            false => it.condition == InstanceHealth::NodeDown,
        };
        let usable = all.iter().filter(is_usable);
        usable.filter_map(|it| self.record(&it.endpoint)).collect()
    }

    fn has_namespace(&self, namespace: &str) -> bool {
        let mut services = self.config.services.values();
        services.any(|service| *service.name.namespace == *namespace)
    }
}
