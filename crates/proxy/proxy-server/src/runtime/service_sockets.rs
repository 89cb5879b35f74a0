//! Binds the listeners that no Listener resource declares: the service port, the proxy port, and
//! each service's loopback address. Also holds the listeners that workloads have passed in.
//!
//! The workers open, update and drain them like any other. They are bound after the declared ones,
//! and one that cannot be bound fails no config.
//!
//! A service's address keeps other programs from binding its ports on `0.0.0.0`. So it is bound
//! only on request, and a port that another program has is not tried again until the next request.

use std::collections::{BTreeMap, BTreeSet};
use std::net::{IpAddr, Ipv6Addr, SocketAddr, TcpListener};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::{fs, io};

use mesh_report::report::FlowKey;
use proxy_config::compiled::{
    ClientSettings, CompiledConfig, HeaderChanges, HttpListener, Listener, Protocol, ResourceName,
    Service, Services,
};
use tokio::sync::watch;
use tokio::task::spawn_blocking;

use crate::context::{ListenerRole, OutboundKind, OutboundListener};
use crate::net::bind::{
    BindAddress, BindError, Binding, ListenSocket, Owner, SharedPorts, Sockets, Transport, bind_as,
};
use crate::net::reserved::ReservedPorts;
use crate::outbound::addresses::ServiceAddresses;
use crate::outbound::callee::Callee;
use crate::outbound::callers::Identified;
use crate::outbound::network::CallerNetwork;
use crate::outbound::options::ServiceOptions;
use crate::runtime::listener_plan::{BoundListener, NewSockets};
use crate::runtime::service_listeners::{ServiceListenerError, ServiceListeners};

/// The port of the HTTP proxy. It is privileged, so that no local user can take it and receive the
/// calls of running commands while the node is stopped.
const PROXY_PORT: u16 = 949;
/// The port of the HTTP proxy on a node that may not bind [`PROXY_PORT`].
const UNPRIVILEGED_PROXY_PORT: u16 = 7949;
/// The limit of bound addresses, so that the ports of services cannot use up the file descriptors.
/// The addresses of instances stop at half of it.
const ADDRESSES_MAX: usize = 4096;
/// The file in the data directory that holds the services' addresses.
const ADDRESSES_FILE: &str = "service-addresses";

/// The listeners for service calls.
#[derive(Debug)]
pub(super) struct ServiceSockets {
    options: Arc<ServiceOptions>,
    workers: usize,
    file: Option<PathBuf>,
    addresses: ServiceAddresses,
    /// The Services that `addresses` were last assigned for.
    assigned: Services,
    /// The addresses as they were last saved, for the workers.
    saved: watch::Sender<Arc<ServiceAddresses>>,
    /// The callees whose addresses are to be bound.
    requested: BTreeSet<Callee>,
    /// The ports of those addresses that another process had.
    in_use: BTreeSet<SocketAddr>,
    /// By configured address.
    bound: BTreeMap<SocketAddr, BoundListener>,
    /// Their sockets are shared with the workloads' holders, so they are never stored or shut down.
    workloads: Vec<BoundListener>,
    workloads_added: u64,
    status: Arc<ServiceListeners>,
}

/// What the workers must do after an update.
#[derive(Debug, Default)]
pub(super) struct SocketChanges {
    pub(super) opened: NewSockets,
    pub(super) close: Vec<BindAddress>,
}

impl ServiceSockets {
    /// Loads the saved addresses. Nothing is bound before the first update.
    pub(super) fn new(options: ServiceOptions, workers: usize, data_dir: Option<&Path>) -> Self {
        let file = data_dir.map(|directory| directory.join(ADDRESSES_FILE));
        let saved = file.as_ref().and_then(|file| fs::read_to_string(file).ok());
        let addresses = ServiceAddresses::from_text(options.range, &saved.unwrap_or_default());
        Self {
            requested: addresses.open().clone(),
            in_use: BTreeSet::new(),
            saved: watch::Sender::new(Arc::new(addresses.clone())),
            addresses,
            assigned: Services::default(),
            options: Arc::new(options),
            workers,
            file,
            bound: BTreeMap::new(),
            workloads: Vec::new(),
            workloads_added: 0,
            status: Arc::default(),
        }
    }

    /// The listeners that are bound.
    pub(super) fn active(&self) -> impl Iterator<Item = &BoundListener> {
        self.bound.values().chain(&self.workloads)
    }

    /// The result of the last update.
    pub(super) fn status(&self) -> &Arc<ServiceListeners> {
        &self.status
    }

    /// Makes the next update publish an address of `callee`, and bind it if `network` needs that,
    /// even if it was in use. `running` are the names of the service's instances.
    pub(super) fn request(
        &mut self,
        callee: &Callee,
        network: CallerNetwork,
        running: &BTreeSet<String>,
    ) {
        if callee.instance.is_some() {
            self.addresses.assign_instance(callee, running);
        }
        if network == CallerNetwork::Shared {
            let ip = self.addresses.get(callee).map(IpAddr::V4);
            self.in_use.retain(|address| Some(address.ip()) != ip);
            self.requested.insert(callee.clone());
        }
    }

    /// Adds a workload's listener. Returns its key and each worker's copy. Workloads can all have
    /// the same address, so the key is one that no socket has.
    pub(super) fn add_workload(
        &mut self,
        socket: &TcpListener,
        caller: Identified,
        config: &CompiledConfig,
    ) -> io::Result<(BindAddress, Vec<ListenSocket>)> {
        let copies = (0..self.workers).map(|_| socket.try_clone().map(ListenSocket::Tcp));
        let copies = copies.collect::<io::Result<_>>()?;
        self.workloads_added += 1;
        let key = BindAddress {
            transport: Transport::Tcp,
            address: (Ipv6Addr::from_bits(self.workloads_added.into()), 0).into(),
        };
        let config = self.outbound_listener(config);
        self.workloads.push(BoundListener {
            name: config.name.clone(),
            configured: key,
            bound: key,
            config,
            role: self.outbound_role(OutboundKind::Workload(caller)),
            acceptor: None,
            failed_move: None,
        });
        Ok((key, copies))
    }

    pub(super) fn remove_workload(&mut self, key: BindAddress) {
        self.workloads.retain(|listener| listener.bound != key);
    }

    /// The ports that a declared listener on `0.0.0.0` has to share with these listeners.
    pub(super) fn shared_ports(&self) -> SharedPorts {
        let outbound = self.bound.values().filter(|it| it.role.is_outbound());
        let ports = outbound.map(|it| it.bound.address.port());
        let ports = ports.chain(self.status.keys_port.map(|keys| keys.port()));
        SharedPorts::new(ports.collect(), self.options.range.unused())
    }

    /// Keeps declared listeners from the service port and the callers' addresses.
    pub(super) fn reserve(&self, ports: &mut ReservedPorts) {
        ports.range = Some(self.options.range);
        if let Some(address) = self.options.bind {
            ports.add(address, false);
        }
    }

    /// Binds what `config` needs and is not yet bound. `declared` are the other listeners that have
    /// a socket.
    pub(super) async fn update(
        &mut self,
        config: &CompiledConfig,
        declared: &[BindAddress],
    ) -> SocketChanges {
        let mut before = std::mem::take(&mut self.bound);
        let (mut opened, mut status) = (Vec::new(), ServiceListeners::default());
        let listener = self.outbound_listener(config);
        for workload in &mut self.workloads {
            workload.config = listener.clone();
        }
        // A node may start without a config, so the addresses outlast one that has no Service.
        if !config.services.is_empty() {
            self.assign_addresses(&config.services);
            self.requested.retain(|it| {
                let is_kept = it.instance.is_none() || self.addresses.get(it).is_some();
                self.options.has_dns && is_kept && config.services.get(&it.service).is_some()
            });
            let was_in_use = std::mem::take(&mut self.in_use);
            let mut update = Update {
                sockets: self,
                config,
                declared,
                was_in_use,
                before: &mut before,
                opened: &mut opened,
                status: &mut status,
            };
            let open = update.open_all(&listener);
            self.addresses.set_open(open);
            if **self.saved.borrow() != self.addresses {
                self.save_addresses().await;
                self.saved.send_replace(Arc::new(self.addresses.clone()));
            }
            status.assigned = self.saved.borrow().clone();
        }
        log_new_errors(&self.status.errors, &status.errors);
        self.status = Arc::new(status);
        let close = before.values().map(|listener| listener.bound).collect();
        SocketChanges { opened, close }
    }

    /// Passes over the Services only if one was added or removed.
    fn assign_addresses(&mut self, services: &Services) {
        let previous = std::mem::replace(&mut self.assigned, services.clone());
        let mut changes = services.changed_since(&previous);
        if changes.any(|it| it.before.is_none() || it.after.is_none()) {
            let names = services.values().map(|service| &service.name);
            self.addresses.assign(&names.collect());
        }
    }

    /// An HTTP listener with the routes of the services.
    fn outbound_listener(&self, config: &CompiledConfig) -> Arc<Listener> {
        let http = HttpListener {
            router: config.services.router().clone(),
            headers: HeaderChanges::default(),
            error_pages: Default::default(),
            filters: Arc::default(),
            http2: Default::default(),
            http3: None,
            clients: ClientSettings::for_service_calls(),
        };
        Arc::new(Listener {
            name: ResourceName {
                namespace: "default".into(),
                name: FlowKey::SERVICE_CALLS.into(),
            },
            bind: (self.options.range.first(), PROXY_PORT).into(),
            is_any_family: false,
            protocol: Protocol::Http(http),
            tls: None,
            proxy_protocol: None,
            connections_per_client: None,
        })
    }

    fn outbound_role(&self, kind: OutboundKind) -> ListenerRole {
        ListenerRole::Outbound(Arc::new(OutboundListener {
            kind,
            options: self.options.clone(),
            addresses: self.saved.subscribe(),
        }))
    }

    async fn save_addresses(&self) {
        let Some(file) = self.file.clone() else {
            return;
        };
        let text = self.addresses.to_text();
        let save = move || atomic_file::replace(&file, text.as_bytes());
        if let Ok(Err(error)) = spawn_blocking(save).await {
            tracing::warn!(
                %error,
                "failed to save the addresses of services; some may change at the next restart"
            );
        }
    }
}

/// One pass over the listeners that a config needs.
struct Update<'a> {
    sockets: &'a mut ServiceSockets,
    config: &'a CompiledConfig,
    declared: &'a [BindAddress],
    was_in_use: BTreeSet<SocketAddr>,
    /// The listeners that were bound, and that this pass has not asked for so far.
    before: &'a mut BTreeMap<SocketAddr, BoundListener>,
    opened: &'a mut NewSockets,
    status: &'a mut ServiceListeners,
}

impl Update<'_> {
    /// Returns the callees whose addresses can be called.
    fn open_all(&mut self, outbound: &Arc<Listener>) -> BTreeSet<Callee> {
        let (options, config) = (self.sockets.options.clone(), self.config);
        if let Some(address) = options.bind {
            let listener = Services::inbound_listener();
            match self.open(address, &listener, ListenerRole::ServicePort) {
                Ok(bound) => self.status.service_port = Some(bound),
                Err(error) => self.fail("the service port", describe(&error, "--service-bind")),
            }
        }
        let address = |port: u16| SocketAddr::from((options.range.first(), port));
        let role = self.sockets.outbound_role(OutboundKind::ProxyPort);
        // Only a lack of privilege changes the port, so it is the same after a restart.
        let mut opened = self.open(address(PROXY_PORT), outbound, role.clone());
        if matches!(opened, Err(BindError::Denied(_))) {
            opened = self.open(address(UNPRIVILEGED_PROXY_PORT), outbound, role);
        }
        match opened {
            Ok(bound) => {
                self.status.proxy_port = Some(bound);
                self.status.keys_port = Some(keys_port(bound, options.bind));
            }
            Err(error) => self.fail("the proxy port", describe(&error, "--service-range")),
        }
        let mut open = self.sockets.requested.clone();
        open.retain(|callee| {
            let service = config.services.get(&callee.service);
            service.is_some_and(|service| self.open_address(callee, service, outbound))
        });
        open
    }

    /// Returns whether the address can be called.
    fn open_address(
        &mut self,
        callee: &Callee,
        service: &Service,
        listener: &Arc<Listener>,
    ) -> bool {
        let purpose = || format!("the address of {callee}");
        let Some(ip) = self.sockets.addresses.get(callee) else {
            let range = self.sockets.options.range;
            let message = format!("{range} has no free address; set a larger --service-range");
            self.fail(&purpose(), message);
            return false;
        };
        let role = self.sockets.outbound_role(OutboundKind::Address);
        let limit = match callee.instance {
            None => ADDRESSES_MAX,
            Some(_) => ADDRESSES_MAX / 2,
        };
        let (mut is_bound, mut is_taken) = (false, false);
        for &port in &service.ports {
            let address = SocketAddr::from((ip, port));
            if self.sockets.bound.len() + self.before.len() >= limit
                && !self.before.contains_key(&address)
            {
                let message =
                    format!("the services have more than {limit} ports in all; remove some");
                self.fail(&purpose(), message);
                break;
            }
            let opened = match self.was_in_use.contains(&address) {
                true => Err(BindError::InUse(address)),
                false => self.open(address, listener, role.clone()),
            };
            match opened {
                Ok(_) => is_bound = true,
                Err(error) => {
                    if matches!(error, BindError::InUse(_)) {
                        is_taken = true;
                        self.sockets.in_use.insert(address);
                    }
                    self.fail(&purpose(), describe(&error, "the Service's `ports`"));
                }
            }
        }
        let is_open = is_bound && !is_taken;
        if is_open && callee.instance.is_none() {
            self.status.addresses.insert(service.name.clone(), ip);
        }
        is_open
    }

    /// Keeps or binds the listener at `address`. Returns the address of its socket.
    fn open(
        &mut self,
        address: SocketAddr,
        config: &Arc<Listener>,
        role: ListenerRole,
    ) -> Result<SocketAddr, BindError> {
        let transport = Transport::Tcp;
        let configured = BindAddress { transport, address };
        let bound = match self.before.remove(&address) {
            Some(kept) => kept.bound,
            None => {
                let (bound, sockets) = bind_as(configured, self.binding(address, &role))?;
                self.opened.push((bound, sockets));
                bound
            }
        };
        let listener = BoundListener {
            name: config.name.clone(),
            configured,
            bound,
            config: config.clone(),
            role,
            acceptor: None,
            failed_move: None,
        };
        self.sockets.bound.insert(address, listener);
        Ok(bound.address)
    }

    fn binding(&self, address: SocketAddr, role: &ListenerRole) -> Binding {
        let workers = self.sockets.workers;
        let wildcard = BindAddress {
            transport: Transport::Tcp,
            address: SocketAddr::from(([0, 0, 0, 0], address.port())),
        };
        Binding {
            owner: Owner::Services,
            sockets: match role.is_service_address() {
                true => Sockets::OneForAll(workers),
                false => Sockets::PerWorker(workers),
            },
            shares_port: role.is_outbound() && self.declared.contains(&wildcard),
        }
    }

    fn fail(&mut self, purpose: &str, message: String) {
        let purpose = purpose.to_owned();
        let error = ServiceListenerError { purpose, message };
        self.status.errors.push(error);
    }
}

/// The port below the proxy port, or the one above if the service port takes that address. Both are
/// as privileged as the proxy port. Running commands keep the address across a restart of the node,
/// so it depends on the configured service port, and not on whether that could be bound.
fn keys_port(proxy_port: SocketAddr, service_port: Option<SocketAddr>) -> SocketAddr {
    let tcp = |address| BindAddress {
        transport: Transport::Tcp,
        address,
    };
    let below = SocketAddr::new(proxy_port.ip(), proxy_port.port() - 1);
    if service_port.is_some_and(|service| tcp(service).overlaps(tcp(below))) {
        SocketAddr::new(proxy_port.ip(), proxy_port.port() + 1)
    } else {
        below
    }
}

/// The error, with a remedy that names the `setting` that the address comes from.
fn describe(error: &BindError, setting: &str) -> String {
    match error {
        BindError::InUse(address) => format!(
            "{address} is in use; stop the process that listens there (`ss -ltnp`) or change \
             {setting}"
        ),
        BindError::Denied(address) => format!(
            "permission denied to bind {address}; run the node with CAP_NET_BIND_SERVICE or set a \
             port of 1024 or higher in {setting}"
        ),
        BindError::NotAvailable(address) => {
            format!("{address} is not an address of this machine; change {setting}")
        }
        other => other.to_string(),
    }
}

/// Logs one line, because a single cause may affect every service.
fn log_new_errors(before: &[ServiceListenerError], now: &[ServiceListenerError]) {
    let known: BTreeSet<_> = before.iter().map(|it| (&it.purpose, &it.message)).collect();
    let mut errors = now.iter();
    if let Some(error) = errors.find(|it| !known.contains(&(&it.purpose, &it.message))) {
        tracing::warn!(%error, errors = now.len(), "failed to listen for service calls");
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_keys_port_moves_only_if_the_service_port_takes_its_address() {
        for (proxy, service, expected) in [
            (PROXY_PORT, "0.0.0.0:7948", "127.77.0.1:948"),
            (PROXY_PORT, "0.0.0.0:948", "127.77.0.1:950"),
            (UNPRIVILEGED_PROXY_PORT, "0.0.0.0:7948", "127.77.0.1:7950"),
            (UNPRIVILEGED_PROXY_PORT, "10.0.0.1:7948", "127.77.0.1:7948"),
            (UNPRIVILEGED_PROXY_PORT, "[::]:7948", "127.77.0.1:7948"),
            (UNPRIVILEGED_PROXY_PORT, "0.0.0.0:7950", "127.77.0.1:7948"),
        ] {
            let keys = keys_port(([127, 77, 0, 1], proxy).into(), service.parse().ok());
            assert_eq!(keys.to_string(), expected, "{service}");
        }
    }
}
