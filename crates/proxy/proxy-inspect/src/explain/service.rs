//! Explains a call to a Service, which starts at a local process instead of a listener.

use std::fmt;

use proxy_config::compiled::{
    ClientSettings, CompiledConfig, HttpListener, ProbeMode, Service, ServicePort, ServiceProtocol,
    Split, is_service_domain,
};
use proxy_config::decision::Downstream;
use proxy_config::{HeaderChanges, Router, normalize_host};
use serde::{Deserialize, Serialize};

use super::Explanation;
use super::live::LiveState;
use super::request::ExplainRequest;

/// The Service that is called.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct ExplainedService {
    /// The Service's name.
    pub name: String,
    /// What its instances speak on the port that is called.
    pub protocol: String,
    /// The name of that port, if it has one.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub port_name: Option<String>,
    /// The numbers of that port.
    pub ports: Vec<u16>,
    /// The check that each node runs on its own instances.
    pub probe: String,
}

impl ExplainedService {
    fn new(service: &Service, port: &ServicePort) -> Self {
        Self {
            name: service.name.to_string(),
            protocol: port.protocol.as_str().to_owned(),
            port_name: port.name.as_deref().map(str::to_owned),
            ports: port.numbers.to_vec(),
            probe: match service.probe_mode {
                ProbeMode::Passive => "passive; an instance is healthy while it listens".to_owned(),
                ProbeMode::Default => {
                    format!("{}; passive for an isolated instance", service.probe)
                }
                ProbeMode::Active => service.probe.to_string(),
            },
        }
    }
}

impl fmt::Display for ExplainedService {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let ports: Vec<_> = self.ports.iter().map(u16::to_string).collect();
        let (name, protocol, ports) = (&self.name, &self.protocol, ports.join(", "));
        let named = self
            .port_name
            .as_ref()
            .map(|it| format!("{it}="))
            .unwrap_or_default();
        writeln!(f, "service {name} ({protocol}, port {named}{ports})")?;
        writeln!(f, "  health check: {}", self.probe)?;
        writeln!(
            f,
            "  the instance's node authorizes the call; see `skein authz check`"
        )
    }
}

/// Whether the request is for a host under `.skein`, and names no listener.
pub(super) fn is_service_call(config: &CompiledConfig, request: &ExplainRequest) -> bool {
    request.listener.is_none()
        && !config.services.is_empty()
        && normalize_host(&request.host).is_ok_and(|host| is_service_domain(&host))
}

impl Explanation {
    /// Routes a service call, and returns the outcome as [`Self::walk`] does.
    pub(super) fn call_service(
        &mut self,
        config: &CompiledConfig,
        request: &ExplainRequest,
        live: &dyn LiveState,
    ) -> Result<String, String> {
        let Some(service) = config.services.by_host(&request.host) else {
            return Err(format!("404: no Service has the host {}", request.host));
        };
        let port = service.port_or_default(request.port);
        self.service = Some(ExplainedService::new(service, port));
        let host = service.host();
        if request.udp {
            return Err("dropped: a Service takes no UDP".to_owned());
        }
        if port.protocol == ServiceProtocol::Tcp {
            if !(request.port).is_some_and(|port| service.ports.contains(&port)) {
                let port = service.ports[0];
                return Err(format!(
                    "refused: not a port of the Service; try tcp://{host}:{port}"
                ));
            }
            return Ok(self.proxy_connection(&Split::single(&port.outbound), None, live));
        }
        if request.https {
            return Err(format!(
                "closed: the nodes add TLS to a plain call; try http://{host}"
            ));
        }
        // The port chooses the routes, also if it is 80, which a `Host` header omits.
        let routes = config.services.router().virtual_host(&port.host);
        let http = HttpListener {
            router: Router::for_service(&service.name, routes).into(),
            headers: HeaderChanges::default(),
            error_pages: Default::default(),
            filters: [].into(),
            http2: Default::default(),
            http3: None,
            clients: ClientSettings::for_service_calls(),
        };
        let downstream = Downstream::Service {
            is_port_gone: false,
        };
        self.walk(config, &http, downstream, request, live)
    }
}
