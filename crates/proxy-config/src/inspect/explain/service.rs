//! Explains a call to a Service, which starts at a local process instead of a listener.

use std::fmt;

use serde::{Deserialize, Serialize};

use super::Explanation;
use crate::inspect::explain::live::LiveState;
use crate::inspect::explain::request::ExplainRequest;
use crate::kind::cluster::instance::ServiceProtocol;
use crate::kind::listener::HttpListener;
use crate::kind::listener::clients::ClientSettings;
use crate::kind::service::Service;
use crate::kind::split::Split;
use crate::pipeline::compile::CompiledConfig;
use crate::policy::headers::HeaderChanges;
use crate::value::host::normalize_host;
use crate::value::service_host::is_service_domain;

/// The Service that is called.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct ExplainedService {
    /// The Service's name.
    pub name: String,
    /// What its instances speak.
    pub protocol: String,
    /// The ports on its address.
    pub ports: Vec<u16>,
    /// The check that each node runs on its own instances.
    pub probe: String,
}

impl ExplainedService {
    fn new(service: &Service) -> Self {
        Self {
            name: service.name.to_string(),
            protocol: service.protocol.as_str().to_owned(),
            ports: service.ports.to_vec(),
            probe: service.probe.to_string(),
        }
    }
}

impl fmt::Display for ExplainedService {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let ports: Vec<_> = self.ports.iter().map(u16::to_string).collect();
        let (name, protocol, ports) = (&self.name, &self.protocol, ports.join(", "));
        writeln!(f, "service {name} ({protocol}, port {ports})")?;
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
    /// Routes a service call, and returns the outcome.
    pub(super) fn call_service(
        &mut self,
        config: &CompiledConfig,
        request: &ExplainRequest,
        live: &dyn LiveState,
    ) -> String {
        let Some(service) = config.services.by_host(&request.host) else {
            return format!("404: no Service has the host {}", request.host);
        };
        self.service = Some(ExplainedService::new(service));
        let host = service.host();
        if request.udp {
            return "dropped: a Service takes no UDP".to_owned();
        }
        if service.protocol == ServiceProtocol::Tcp {
            if !(request.port).is_some_and(|port| service.ports.contains(&port)) {
                let port = service.ports[0];
                return format!("refused: not a port of the Service; try tcp://{host}:{port}");
            }
            return self.proxy_connection(&Split::single(&service.outbound), None, live);
        }
        if request.https {
            return format!("closed: the nodes add TLS to a plain call; try http://{host}");
        }
        let http = HttpListener {
            router: config.services.router().clone(),
            headers: HeaderChanges::default(),
            filters: [].into(),
            clients: ClientSettings {
                trusted_hops: Some(0),
                ..ClientSettings::default()
            },
        };
        self.walk(config, &http, request, live)
            .unwrap_or_else(|end| end)
    }
}
