//! Adds a TCP connection or UDP session to the traffic sample when it opens, or fails to.

use std::net::SocketAddr;

use proxy_config::compiled::{Caller, Protocol, TlsPassthrough};

use crate::context::{ActiveListener, Worker};
use crate::net::client_hello::ClientHelloParser;
use crate::net::io::Stream;
use crate::net::proxy_protocol::AddressPair;
use crate::net::udp::Flow;
use crate::sample::key::Key;
use crate::sample::shape::{Call, Ends, Payload, Shape, Source, Tls};
use crate::sample::{Hold, Observed};

/// How many ALPN protocols are looked for in a ClientHello.
const PROTOCOLS_MAX: usize = 8;

/// The shape of a TCP connection, if sampling is enabled.
pub(super) fn connection(
    worker: &Worker,
    listener: &ActiveListener,
    caller: Option<&Caller>,
    stream: &Stream,
    client: SocketAddr,
) -> Option<Box<Shape>> {
    let local = listener.address;
    let tls = |it: &tls::Session| Some(Tls::new(&it.negotiated()?, it.peer().is_some()));
    worker.sampler.is_enabled().then(|| {
        Box::new(Shape {
            ends: Ends::of(stream, &listener.config, AddressPair { client, local }),
            source: outbound(listener, caller).unwrap_or(Source::Edge),
            tls: stream.session().and_then(tls),
            payload: Payload::Tcp,
        })
    })
}

fn outbound(listener: &ActiveListener, caller: Option<&Caller>) -> Option<Source> {
    let Protocol::Tcp(tcp) = &listener.config.protocol else {
        return None;
    };
    let target = tcp.to.targets.first()?.cluster.service.as_ref()?;
    let call = Call {
        caller: caller?.clone(),
        service: target.name.clone(),
        port: target.port,
    };
    let port = (listener.role.is_service_address()).then(|| listener.address.port());
    Some(Source::Outbound { call, port })
}

/// Samples a connection. `received` has its first bytes, if it is TLS passthrough.
pub(super) fn record(
    worker: &Worker,
    listener: &ActiveListener,
    shape: &Shape,
    server_name: Option<&str>,
    received: &[u8],
    observed: Observed,
) -> Option<Hold> {
    let classify = |key: &mut Key| {
        key.number(shape.ends.local.port().into());
        key.text(listener.config.protocol_description());
        if let Some(Call {
            caller: Caller::Service(caller),
            service,
            port,
        }) = shape.call()
        {
            key.number(port.unwrap_or_default().into());
            for name in [caller, service] {
                key.text(&name.namespace);
                key.text(&name.name);
            }
        }
        key.end_level();
        key.text(shape.server_name().or(server_name).unwrap_or_default());
        key.end_level();
        // A level for the address alone, where far more clients get a class than at the last one.
        key.client(shape.ends.peer, 0);
        key.client(shape.ends.local.ip(), shape.tls.is_some().into());
    };
    let capture = || match &listener.config.protocol {
        Protocol::TlsPassthrough(passthrough) => Shape {
            tls: Some(Tls {
                server_name: server_name.map(Box::from),
                ..Tls::default()
            }),
            payload: Payload::Passthrough(offers(passthrough, received)),
            ..shape.clone()
        },
        _ => shape.clone(),
    };
    worker.sampler.record(observed, classify, capture)
}

/// Samples a UDP session that has opened.
pub(super) fn session(worker: &Worker, listener: &ActiveListener, flow: Flow) -> Option<Hold> {
    let shape = Shape {
        ends: Ends::new(AddressPair {
            client: flow.client,
            local: flow.local_address(listener.address),
        }),
        source: Source::Edge,
        tls: None,
        payload: Payload::Udp,
    };
    record(worker, listener, &shape, None, &[], Observed::Success)
}

/// Whether the client offers HTTP, and each protocol that a route asks for.
fn offers(listener: &TlsPassthrough, received: &[u8]) -> Vec<(Box<str>, bool)> {
    let Ok(Some(hello)) = ClientHelloParser::default().parse(received) else {
        return Vec::new();
    };
    let routed = listener.routes.routes().iter().flat_map(|it| &it.alpn);
    let mut offers: Vec<(Box<str>, bool)> = Vec::new();
    for name in ["h2", "http/1.1"].into_iter().chain(routed.map(|it| &**it)) {
        if offers.len() < PROTOCOLS_MAX && offers.iter().all(|(known, _)| **known != *name) {
            offers.push((name.into(), hello.offers(name)));
        }
    }
    offers
}
