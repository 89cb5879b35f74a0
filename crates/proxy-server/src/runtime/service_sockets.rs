//! Binds the listeners that no Listener resource declares: the service port, the proxy port, and
//! each service's loopback address.
//!
//! The workers open, update and drain them like any other. They are bound after the declared ones,
//! and one that cannot be bound fails no config.
//!
//! A service's address keeps other programs from binding its ports on `0.0.0.0`. So it is bound
//! only on request, and a port that another program has is not tried again until the next request.

use std::collections::{BTreeMap, BTreeSet};
use std::fs;
use std::net::{IpAddr, SocketAddr};
use std::path::{Path, PathBuf};
use std::sync::Arc;

use mesh_report::report::FlowKey;
use proxy_config::compiled::{
    ClientSettings, CompiledConfig, HeaderChanges, HttpListener, Listener, Protocol, ResourceName,
    Service, Services,
};
use tokio::task::spawn_blocking;

use crate::context::{ListenerRole, OutboundListener};
use crate::net::bind::{
    BindAddress, BindError, Binding, Owner, SharedPorts, Sockets, Transport, bind_as,
};
use crate::outbound::addresses::ServiceAddresses;
use crate::outbound::options::ServiceOptions;
use crate::runtime::listener_plan::{BoundListener, NewSockets};
use crate::runtime::service_listeners::{ServiceListenerError, ServiceListeners};

/// The port of the HTTP proxy. It is privileged, so that no local user can take it and receive the
/// calls of running commands while the node is stopped.
const PROXY_PORT: u16 = 949;
/// The port of the HTTP proxy on a node that may not bind [`PROXY_PORT`].
const UNPRIVILEGED_PROXY_PORT: u16 = 7949;
/// The limit of bound addresses, so that the ports of services cannot use up the file descriptors.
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
    /// The services whose addresses are to be bound.
    requested: BTreeSet<ResourceName>,
    /// The ports of those addresses that another process had.
    in_use: BTreeSet<SocketAddr>,
    /// By configured address.
    bound: BTreeMap<SocketAddr, BoundListener>,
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
            addresses,
            options: Arc::new(options),
            workers,
            file,
            bound: BTreeMap::new(),
            status: Arc::default(),
        }
    }

    /// The listeners that are bound.
    pub(super) fn active(&self) -> impl Iterator<Item = &BoundListener> {
        self.bound.values()
    }

    /// The result of the last update.
    pub(super) fn status(&self) -> &Arc<ServiceListeners> {
        &self.status
    }

    /// Makes the next update bind the address of `service`, even if it was in use.
    pub(super) fn request(&mut self, service: &ResourceName) {
        let ip = self.addresses.get(service).map(IpAddr::V4);
        self.in_use.retain(|address| Some(address.ip()) != ip);
        self.requested.insert(service.clone());
    }

    /// The ports that a declared listener on `0.0.0.0` has to share with these listeners.
    pub(super) fn shared_ports(&self) -> SharedPorts {
        let outbound = self.active().filter(|it| it.role.is_outbound());
        let ports = outbound.map(|it| it.bound.address.port());
        SharedPorts::new(ports.collect(), self.options.range.unused())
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
        // A node may start without a config, so the addresses outlast one that has no Service.
        if !config.services.is_empty() {
            let names = config.services.values().map(|service| &service.name);
            let names: BTreeSet<_> = names.collect();
            let has_assigned = self.addresses.assign(&names);
            let has_dns = self.options.has_dns;
            self.requested
                .retain(|name| has_dns && names.contains(name));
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
            update.open_all();
            let open = status.addresses.keys().cloned().collect();
            if self.addresses.set_open(open) || has_assigned {
                self.save_addresses().await;
            }
        }
        log_new_errors(&self.status.errors, &status.errors);
        self.status = Arc::new(status);
        let close = before.values().map(|listener| listener.bound).collect();
        SocketChanges { opened, close }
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
    fn open_all(&mut self) {
        let (options, config) = (self.sockets.options.clone(), self.config);
        if let Some(address) = options.bind {
            let listener = Services::inbound_listener();
            match self.open(address, &listener, ListenerRole::ServicePort) {
                Ok(bound) => self.status.service_port = Some(bound),
                Err(error) => self.fail("the service port", describe(&error, "--service-bind")),
            }
        }
        let address = |port: u16| SocketAddr::from((options.range.first(), port));
        let (listener, role) = (
            outbound_listener(address(PROXY_PORT), config),
            self.outbound_role(None),
        );
        // Only a lack of privilege changes the port, so it is the same after a restart.
        let mut opened = self.open(address(PROXY_PORT), &listener, role.clone());
        if matches!(opened, Err(BindError::Denied(_))) {
            opened = self.open(address(UNPRIVILEGED_PROXY_PORT), &listener, role);
        }
        match opened {
            Ok(bound) => self.status.proxy_port = Some(bound),
            Err(error) => self.fail("the proxy port", describe(&error, "--service-range")),
        }
        for service in config.services.values() {
            if self.sockets.requested.contains(&service.name) {
                self.open_service(service, &listener);
            }
        }
    }

    fn open_service(&mut self, service: &Service, listener: &Arc<Listener>) {
        let purpose = || format!("the address of service {}", service.name);
        let Some(ip) = self.sockets.addresses.get(&service.name) else {
            let range = self.sockets.options.range;
            let message = format!("{range} has no free address; set a larger --service-range");
            return self.fail(&purpose(), message);
        };
        let role = self.outbound_role(Some(service.name.clone()));
        let (mut is_bound, mut is_taken) = (false, false);
        for &port in &service.ports {
            let address = SocketAddr::from((ip, port));
            if self.sockets.bound.len() + self.before.len() >= ADDRESSES_MAX
                && !self.before.contains_key(&address)
            {
                let message = format!(
                    "the services have more than {ADDRESSES_MAX} ports in all; remove some"
                );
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
        if is_bound && !is_taken {
            self.status.addresses.insert(service.name.clone(), ip);
        }
    }

    fn outbound_role(&self, service: Option<ResourceName>) -> ListenerRole {
        let options = self.sockets.options.clone();
        ListenerRole::Outbound(Arc::new(OutboundListener { service, options }))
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

/// An HTTP listener with the routes of the services.
fn outbound_listener(bind: SocketAddr, config: &CompiledConfig) -> Arc<Listener> {
    let http = HttpListener {
        router: config.services.router().clone(),
        headers: HeaderChanges::default(),
        filters: Arc::default(),
        clients: ClientSettings {
            // The default describes the proxies in front of the edge. A caller has none.
            trusted_hops: Some(0),
            ..ClientSettings::default()
        },
    };
    Arc::new(Listener {
        name: ResourceName {
            namespace: "default".into(),
            name: FlowKey::SERVICE_CALLS.into(),
        },
        bind,
        is_any_family: false,
        protocol: Protocol::Http(http),
        tls: None,
        proxy_protocol: None,
    })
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
