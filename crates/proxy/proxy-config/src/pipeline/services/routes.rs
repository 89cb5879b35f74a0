//! The two routes of a service call that no VirtualHost defines: a Service's default route on the
//! caller's node, and the route of the service port.

use std::net::{Ipv4Addr, SocketAddr};
use std::sync::{Arc, LazyLock};

use crate::kind::listener::clients::ClientSettings;
use crate::kind::listener::{HttpListener, Listener, Protocol};
use crate::kind::service::Service;
use crate::kind::service::port::ServicePort;
use crate::kind::split::Split;
use crate::kind::virtual_host::action::Action;
use crate::kind::virtual_host::route::Route;
use crate::kind::virtual_host::router::{Router, VirtualHost};
use crate::matching::conditions::Conditions;
use crate::policy::headers::HeaderChanges;
use crate::policy::retry::compiled::RetryPolicy;
use crate::policy::upgrade::Upgrades;
use crate::value::host::{Authority, Domain};
use crate::value::name::{DEFAULT_NAMESPACE, ResourceName};
use crate::value::service_host::hosts_of;

/// The caller's hop has applied the mesh's timeouts, limits, retries and URL rules, so this one has
/// none of its own.
pub(super) static INBOUND_LISTENER: LazyLock<Arc<Listener>> = LazyLock::new(|| {
    let name = ResourceName {
        namespace: DEFAULT_NAMESPACE.into(),
        name: "_service-port".into(),
    };
    let no_target = Split {
        targets: Box::default(),
        total: 1,
        zero_weight: Box::default(),
    };
    let route = unlimited_route(&name, no_target);
    let routes = vec![(Conditions::default(), Arc::new(route))];
    let host = VirtualHost::new(name.clone(), [Domain::Any], routes);
    let protocol = Protocol::Http(HttpListener {
        router: Arc::new(Router::new([Arc::new(host)])),
        headers: HeaderChanges::default(),
        error_pages: Default::default(),
        filters: Arc::default(),
        http2: Default::default(),
        http3: None,
        clients: ClientSettings::for_service_port(),
    });
    Arc::new(Listener {
        name,
        // The node binds the port, by its flags.
        bind: SocketAddr::from((Ipv4Addr::UNSPECIFIED, 0)),
        is_any_family: false,
        protocol,
        tls: None,
        proxy_protocol: None,
        connections_per_client: None,
    })
});

/// The routes of a port that has no VirtualHost, named after its outbound cluster. There is no
/// overall timeout: an application that joins the mesh keeps its long polls and streams.
pub(crate) fn default_host(service: &Service, port: &ServicePort) -> VirtualHost {
    let name = &port.outbound.name;
    let route = Route {
        retry: service.retry.clone(),
        upgrades: service.upgrades.clone(),
        ..unlimited_route(name, Split::single(&port.outbound))
    };
    let domains = hosts_of(&service.name).map(|host| Authority {
        domain: Domain::Exact(host.into()),
        port: port.named_number(),
    });
    let routes = vec![(Conditions::default(), Arc::new(route))];
    VirtualHost::new(name.clone(), domains, routes)
}

/// A route that only forwards: no timeout, retry, upgrade or change to the request.
fn unlimited_route(virtual_host: &ResourceName, to: Split) -> Route {
    Route {
        virtual_host: virtual_host.clone(),
        index: 0,
        name: None,
        action: Action::Forward(to),
        rewrite: Arc::default(),
        limits: Arc::default(),
        retry: Arc::new(RetryPolicy {
            times: 0,
            ..RetryPolicy::BUILT_IN
        }),
        upgrades: Upgrades::default(),
        hash: Box::default(),
        sticky: None,
        add_slash: None,
        mirror: Box::default(),
        headers: Default::default(),
        telemetry: Default::default(),
        error_pages: Default::default(),
        maintenance: None,
        filters: Arc::default(),
    }
}
