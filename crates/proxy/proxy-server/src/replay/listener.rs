//! Takes a sampled connection through a listener's address, PROXY header, TLS and protocol.

use std::cell::Cell;

use mesh_report::report::Outcome;
use proxy_config::compiled::{
    ClientHelloInfo, Listener, Protocol, ProxyProtocol, Split, TlsPassthrough, TlsVersion,
};

use super::trace::{Certificate, End, Failure, Scope, Trace, UndecidedRoute};
use super::{filters, routing};
use crate::sample::shape::Payload;

pub(super) fn accept<'a>(trace: &mut Trace<'a>) -> Result<End<'a>, Failure> {
    let (shape, listener) = (trace.shape, find(trace)?);
    trace.listener = Some(listener);
    trace.label = Some(listener.name.to_string().into());
    let refusal = |reason| {
        let text = format!("Listener/{} {reason}", listener.name);
        Failure::new(Outcome::Handshake, Scope::Port, text)
    };
    check_proxy_header(trace, listener).map_err(refusal)?;
    if !speaks_protocol(trace, listener).map_err(refusal)? {
        return Ok(End::OtherProtocol);
    }
    if shape.tls.is_some() && listener.tls.is_some() {
        let local = shape.ends.local.ip();
        trace.certificate = Some(trace.node.certificate(listener, shape.server_name(), local));
        if trace.certificate == Some(Certificate::Missing) {
            return Err(Failure::new(
                Outcome::Handshake,
                Scope::ServerName,
                "no certificate for this name",
            ));
        }
    }
    let to = match (&listener.protocol, &shape.payload) {
        (Protocol::Http(http), Payload::Http(request)) => {
            return routing::serve(trace, http.into(), request);
        }
        (Protocol::Tcp(tcp), Payload::Tcp) => &tcp.to,
        (Protocol::Udp(udp), Payload::Udp) => &udp.to,
        (Protocol::TlsPassthrough(tls), Payload::Passthrough(offers)) => {
            route_hello(trace, tls, offers)?
        }
        _ => return Ok(End::OtherProtocol),
    };
    filters::pass(trace, listener.filters().iter(), None)?;
    Ok(End::Forward(to.clone()))
}

fn find<'a>(trace: &Trace<'a>) -> Result<&'a Listener, Failure> {
    let (local, config) = (trace.shape.ends.local, trace.config);
    let is_udp = matches!(trace.shape.payload, Payload::Udp);
    let all = config.listeners.values();
    let mut on_port = all.filter(|it| it.bind.port() == local.port() && it.is_udp() == is_udp);
    let serves = |listener: &Listener| {
        let (bound, local) = (listener.bind.ip(), local.ip());
        let is_wildcard = bound.is_unspecified() || local.is_unspecified();
        bound == local
            || (is_wildcard && bound.is_ipv4() == local.is_ipv4())
            || (listener.is_any_family && config.defaults.bind_ipv6)
    };
    let text = match (on_port.clone().find(|it| serves(it)), on_port.next()) {
        (Some(listener), _) => return Ok(listener),
        (None, Some(_)) => "no listener at the address that clients use",
        (None, None) => "no listener",
    };
    Err(Failure::new(Outcome::Lost, Scope::Port, text))
}

fn check_proxy_header(trace: &Trace<'_>, listener: &Listener) -> Result<(), &'static str> {
    match (trace.shape.ends.proxy, &listener.proxy_protocol) {
        (Some(_), None) => Err("does not accept PROXY headers"),
        (Some(sender), Some(policy)) if !policy.trusts(sender) => {
            Err("does not trust the sender of the PROXY header")
        }
        (None, Some(policy)) if policy.mode == ProxyProtocol::Required => {
            Err("requires a PROXY header")
        }
        _ => Ok(()),
    }
}

/// Checks the client's use of TLS. `false` if that depends on bytes that the proxy only relayed.
fn speaks_protocol(trace: &Trace<'_>, listener: &Listener) -> Result<bool, &'static str> {
    let shape = trace.shape;
    let is_passthrough = matches!(listener.protocol, Protocol::TlsPassthrough(_));
    let requires_tls = is_passthrough || listener.tls.as_ref().is_some_and(|it| !it.is_optional);
    match (&shape.tls, &listener.tls) {
        (None, _) if requires_tls && shape.request().is_some() => Err("requires TLS"),
        (None, _) => Ok(!requires_tls),
        (Some(_), None) if listener.router().is_some() => Err("does not use TLS"),
        (Some(_), None) => Ok(is_passthrough),
        (Some(_), Some(_)) if matches!(shape.payload, Payload::Passthrough(_)) => Ok(false),
        (Some(client), Some(tls)) => {
            if client.is_version_1_2 && tls.minimum_version == TlsVersion::V13 {
                return Err("requires TLS 1.3");
            }
            if !client.has_certificate && tls.client.as_ref().is_some_and(|it| !it.is_optional) {
                return Err("requires a client certificate");
            }
            Ok(true)
        }
    }
}

fn route_hello<'a>(
    trace: &mut Trace<'a>,
    listener: &'a TlsPassthrough,
    offers: &[(Box<str>, bool)],
) -> Result<&'a Split, Failure> {
    let unknown = Cell::new(None);
    let found = listener.routes.find(&ClientHelloInfo {
        server_name: trace.shape.server_name(),
        offers: &|protocol| {
            let known = offers.iter().find(|(name, _)| **name == *protocol);
            if known.is_none() {
                unknown.set(Some(protocol.to_owned()));
            }
            known.is_some_and(|(_, is_offered)| *is_offered)
        },
    });
    trace
        .undecided_routes
        .extend(unknown.take().map(|protocol| UndecidedRoute {
            input: format!("ALPN protocol {protocol}"),
            identity: protocol,
        }));
    let routed = found.map(|index| &listener.routes.routes()[index].to);
    routed.or(listener.to.as_ref()).ok_or_else(|| {
        Failure::new(
            Outcome::ClientError,
            Scope::Request,
            "no route for this server name",
        )
    })
}
