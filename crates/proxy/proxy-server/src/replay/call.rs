//! Takes a sampled service call through the caller's node, or through the instance's.

use std::sync::{Arc, LazyLock};

use mesh_report::report::{FlowKey, Outcome, SERVICE_PORT};
use proxy_config::RequestPath;
use proxy_config::authorization::{self, CallRequest};
use proxy_config::compiled::{
    Caller, ClientSettings, Listener, PortRef, Protocol, Service, ServiceProtocol, Services, Split,
    SplitTarget,
};

use super::routing::{self, Routes};
use super::trace::{End, Failure, Scope, Trace};
use crate::sample::shape::Call;

static INBOUND: LazyLock<Arc<Listener>> = LazyLock::new(Services::inbound_listener);

pub(super) fn send<'a>(
    trace: &mut Trace<'a>,
    call: &Call,
    port: Option<u16>,
) -> Result<End<'a>, Failure> {
    trace.label = Some(FlowKey::SERVICE_CALLS.into());
    let service = called_service(trace, call)?;
    if let Some(port) = port
        .or(call.port)
        .filter(|port| !service.ports.contains(port))
    {
        let text = format!("Service/{} has no port {port}", service.name);
        return Err(Failure::new(Outcome::Lost, Scope::Port, text));
    }
    let called = service.port_or_default(port.or(call.port));
    let Some(request) = trace.shape.request() else {
        let target = SplitTarget {
            cumulative_weight: 1,
            cluster: called.outbound.clone(),
            subset: None,
        };
        return Ok(match called.protocol {
            ServiceProtocol::Tcp => End::Forward(Split {
                targets: [target].into(),
                total: 1,
                zero_weight: Box::default(),
            }),
            _ => End::OtherProtocol,
        });
    };
    // At the service's own address, a TCP service would relay the request's bytes.
    if called.protocol == ServiceProtocol::Tcp && port.is_some() {
        return Ok(End::OtherProtocol);
    }
    let routes = Routes {
        router: trace.config.services.router(),
        filters: &[],
        clients: &ClientSettings::for_service_calls(),
        service_host: Some(&called.host),
    };
    routing::serve(trace, routes, request)
}

pub(super) fn receive<'a>(trace: &mut Trace<'a>, call: &Call) -> Result<End<'a>, Failure> {
    let (shape, config) = (trace.shape, trace.config);
    let (Ok(service), Protocol::Http(http)) = (called_service(trace, call), &INBOUND.protocol)
    else {
        return Ok(End::NotSent);
    };
    let Some(called) = service.find_port(call.port.map(PortRef::Number).as_ref()) else {
        return Ok(End::NotSent);
    };
    if (called.protocol == ServiceProtocol::Tcp) == shape.request().is_some() {
        return Ok(End::NotSent);
    }
    trace.label = Some(SERVICE_PORT.into());
    trace.route = http
        .router
        .virtual_hosts()
        .first()
        .and_then(|host| host.route_at(0));
    let rules = http.clients.url_rules(&config.defaults);
    let path = shape
        .request()
        .and_then(|it| RequestPath::new(&it.path, rules).ok());
    let decision = config.policy.decide(&authorization::Call {
        caller: &call.caller,
        service: &call.service,
        port: called.as_called(),
        caller_address: shape.ends.peer,
        local_address: shape.ends.local.ip().to_canonical(),
        request: shape.request().map(|request| CallRequest {
            method: request.method.as_str(),
            path: path.as_ref().map_or(&request.path, |path| &path.normalized),
        }),
    });
    if decision.is_allowed {
        return Ok(End::Deliver(service, called));
    }
    let resource = decision.reason.resource();
    let text = format!("denied by {}", resource.unwrap_or_default());
    Err(Failure::new(Outcome::ClientError, Scope::Request, text).deliberate())
}

/// Both ends of a call need their Service, which gives them their identity.
fn called_service<'a>(trace: &Trace<'a>, call: &Call) -> Result<&'a Service, Failure> {
    let find = |name| {
        let missing = || {
            Failure::new(
                Outcome::ClientError,
                Scope::Port,
                format!("no Service/{name}"),
            )
        };
        trace.config.services.get(name).ok_or_else(missing)
    };
    if let Caller::Service(caller) = &call.caller {
        find(caller)?;
    }
    Ok(find(&call.service)?)
}
