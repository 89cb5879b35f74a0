//! Listeners. Both APIs describe a port as several servers that differ by host, and Skein has one
//! Listener per port.

use std::collections::BTreeSet;

use serde_json::{Value, json};

use super::hosts::covers;
use super::object::Id;
use super::read::{Map, compact};
use super::route::{Target, targets_json};
use crate::field::Field;
use crate::finding::Impact::{Behavior, Routing};
use crate::output::Output;
use crate::value::unique;

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Transport {
    Http,
    Tcp,
    Udp,
    Passthrough,
}

/// TLS termination.
#[derive(Debug, Clone, Default)]
pub(crate) struct Tls {
    pub(crate) certificates: Vec<Value>,
    /// What applies to the whole port, such as `client_certificate`.
    pub(crate) settings: Map,
}

/// A port of a group of proxies.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct Socket {
    /// Identifies the group. Servers of the same group share their ports.
    pub(crate) proxies: String,
    pub(crate) port: u16,
    pub(crate) transport: Transport,
}

impl Socket {
    fn overlaps(&self, other: &Self) -> bool {
        let is_udp = |socket: &Self| socket.transport == Transport::Udp;
        self.port == other.port && is_udp(self) == is_udp(other)
    }
}

#[derive(Debug)]
pub(crate) struct Listener<'a> {
    origin: Field<'a>,
    pub(crate) id: Id,
    pub(crate) socket: Socket,
    pub(crate) tls: Option<Tls>,
    /// The targets of each server name, where `*` stands for all connections.
    streams: Vec<(String, Vec<Target>)>,
    pub(crate) fields: Map,
}

impl Listener<'_> {
    /// The scheme of an http listener's requests.
    pub(crate) fn scheme(&self) -> &'static str {
        if self.tls.is_some() { "https" } else { "http" }
    }

    /// Sends the connections for `server_name` to `targets`, unless an earlier route has them.
    pub(crate) fn forward(&mut self, origin: Field<'_>, server_name: &str, targets: &[Target]) {
        let name = match self.socket.transport {
            Transport::Passthrough => server_name,
            _ => "*",
        };
        match self.streams.iter().find(|(known, _)| known == name) {
            None => self.streams.push((name.to_owned(), targets.to_vec())),
            Some((_, earlier)) if earlier == targets => {}
            Some(_) if self.tls.is_some() => origin.differs(
                Routing,
                "a listener that terminates TLS has one target for all server names, and an \
                 earlier route set it; use another port",
            ),
            Some(_) => origin.differs(Behavior, "an earlier route takes these connections"),
        }
    }

    /// Whether a route takes the connections that no other does.
    pub(crate) fn has_default_route(&self) -> bool {
        self.streams.iter().any(|(name, _)| name == "*")
    }

    /// `to` and `routes`. A route without targets could not be converted, and its connections must
    /// not reach a broader route instead, so that one is left out too.
    fn stream_fields(&self) -> Map {
        let lost: Vec<_> = self
            .streams
            .iter()
            .filter(|(_, to)| to.is_empty())
            .collect();
        let (mut to, mut routes) = (Value::Null, Vec::<(Vec<&str>, Value)>::new());
        for (name, targets) in self.streams.iter().filter(|(_, to)| !to.is_empty()) {
            if lost.iter().any(|(lost, _)| covers(name, lost)) {
                let text = format!(
                    "the route for `{name}` is left out, because it would get the connections of \
                     a route that is not converted"
                );
                self.origin.differs(Routing, &text);
                continue;
            }
            let targets = targets_json(targets, &self.id.namespace);
            match routes.last_mut() {
                _ if name == "*" => to = targets,
                Some((names, last)) if *last == targets => names.push(name),
                _ => routes.push((vec![name], targets)),
            }
        }
        let route = |(names, to)| json!({ "match": { "server_names": names }, "to": to });
        compact(json!({ "routes": routes.into_iter().map(route).collect::<Vec<_>>(), "to": to }))
    }
}

#[derive(Debug, Default)]
pub(crate) struct Listeners<'a> {
    pub(crate) all: Vec<Listener<'a>>,
}

impl<'a> Listeners<'a> {
    fn find(&self, socket: &Socket) -> Option<usize> {
        let mut all = self.all.iter();
        all.position(|it| it.socket.proxies == socket.proxies && it.socket.overlaps(socket))
    }

    /// The namespace of the Listener that a server of `gateway` will belong to.
    pub(crate) fn namespace(&self, socket: &Socket, gateway: &Id) -> String {
        let id = self
            .find(socket)
            .map_or(gateway, |index| &self.all[index].id);
        id.namespace.clone()
    }

    /// Adds a server, and returns the index of its Listener. A server that needs other settings
    /// than an earlier one on its port is left out, which never exposes it with weaker ones.
    pub(crate) fn add(&mut self, server: Server<'a>, output: &mut Output) -> Option<usize> {
        let Server {
            origin,
            gateway,
            socket,
            tls,
        } = server;
        let Some(index) = self.find(&socket) else {
            let wanted = format!("{}-{}", gateway.name, socket.port);
            let name = output.name("Listener", &gateway.namespace, &wanted);
            self.all.push(Listener {
                origin,
                id: Id::new(&gateway.namespace, &name),
                socket,
                tls,
                streams: Vec::new(),
                fields: Map::new(),
            });
            return Some(self.all.len() - 1);
        };
        let listener = &mut self.all[index];
        let settings = |tls: &Option<Tls>| tls.as_ref().map(|tls| tls.settings.clone());
        if listener.socket != socket || settings(&listener.tls) != settings(&tls) {
            let text = format!(
                "port {} already has another protocol or other TLS settings, and Skein cannot \
                 choose them by SNI, so this is not served; move it to another port",
                socket.port
            );
            origin.dropped(Routing, &text);
            return None;
        }
        if let Some((shared, own)) = listener.tls.as_mut().zip(tls) {
            shared.certificates.extend(own.certificates);
        }
        Some(index)
    }

    pub(crate) fn write(&self, output: &mut Output) {
        let shares_port = |listener: &&Listener<'_>| {
            let (own, mut others) = (&listener.socket, self.all.iter().map(|it| &it.socket));
            others.any(|other| other.proxies != own.proxies && other.overlaps(own))
        };
        let rivals = self.all.iter().filter(shares_port);
        let separate: BTreeSet<_> = rivals.map(|it| &it.socket.proxies).collect();
        for listener in &self.all {
            let Socket {
                proxies,
                port,
                transport,
            } = &listener.socket;
            let streams = listener.stream_fields();
            if *transport != Transport::Http && streams.is_empty() {
                let text = format!("no route leads anywhere from port {port}, so it is not opened");
                listener.origin.differs(Behavior, &text);
                continue;
            }
            let nodes = separate.contains(proxies).then(|| {
                let text = format!(
                    "gateways with the same port need separate nodes; start those of this one \
                     with --label gateway={proxies}"
                );
                listener.origin.differs(Behavior, &text);
                json!({ "gateway": proxies })
            });
            let tls = listener.tls.clone().map(
                |Tls {
                     certificates,
                     settings,
                 }| {
                    let mut tls = compact(json!({ "certificates": unique(certificates) }));
                    tls.extend(settings);
                    tls
                },
            );
            let mut fields = compact(json!({
                "kind": "Listener",
                "namespace": listener.id.namespace_field(),
                "name": listener.id.name,
                "nodes": nodes,
                "bind": format!(":{port}"),
                "protocol": match transport {
                    Transport::Http => "http",
                    Transport::Tcp => "tcp",
                    Transport::Udp => "udp",
                    Transport::Passthrough => "tls_passthrough",
                },
                "tls": tls,
            }));
            if *transport == Transport::Http {
                fields.extend(http_fields());
            }
            fields.extend(streams.into_iter().chain(listener.fields.clone()));
            output.add(listener.origin, fields.into());
        }
    }
}

/// An Istio server, or a listener of the Gateway API.
#[derive(Debug)]
pub(crate) struct Server<'a> {
    pub(crate) origin: Field<'a>,
    pub(crate) gateway: Id,
    pub(crate) socket: Socket,
    pub(crate) tls: Option<Tls>,
}

/// Istio and most other gateways pass on `%2F` and the client's forwarded headers.
fn http_fields() -> Map {
    compact(json!({ "untrusted_forwarded_headers": "keep", "escaped_slashes": "keep" }))
}
