//! Istio's Gateways, whose servers become listeners.

use std::collections::BTreeSet;
use std::net::{IpAddr, SocketAddr};

use serde_json::json;

use super::host::ROOT_NAMESPACE;
use super::traffic_policy::{ca_of, secret};
use crate::field::Field;
use crate::finding::Impact::{Behavior, Routing, Security};
use crate::kubernetes::builder::Builder;
use crate::kubernetes::certificates::Credential;
use crate::kubernetes::listeners::{self, Listeners, Socket, Tls, Transport};
use crate::kubernetes::object::{Id, Object};
use crate::kubernetes::read::{
    Labels, compact, flag, keyword, labels, port, required, text, texts,
};

const SHARED_PORT: &str = "the Host header selects among all servers of this port, whatever the \
                           server name; set `sni_domains` to respond with 421 if the two differ";

#[derive(Debug)]
pub(super) struct Server<'a> {
    pub(super) origin: Field<'a>,
    pub(super) gateway: Id,
    /// The labels of the gateway's pods.
    pub(super) selector: Labels,
    /// `None` stands for every http listener, if the Gateway is not in the input.
    pub(super) listener: Option<usize>,
    pub(super) hosts: Vec<ServerHost>,
    pub(super) redirects_to_https: bool,
}

#[derive(Debug)]
pub(super) struct ServerHost {
    /// The only namespace whose VirtualServices may serve it.
    pub(super) namespace: Option<String>,
    pub(super) name: String,
}

#[derive(Debug, Default)]
pub(super) struct Gateways<'a> {
    pub(super) listeners: Listeners<'a>,
    pub(super) servers: Vec<Server<'a>>,
    pub(super) known: BTreeSet<Id>,
    pub(super) selectors: Vec<Labels>,
}

impl<'a> Gateways<'a> {
    pub(super) fn read(objects: &[&Object<'a>], builder: &mut Builder<'a>) -> Self {
        let mut gateways = Self::default();
        for object in objects {
            let Some(spec) = required(object.field, "spec", object.spec(&[])) else {
                continue;
            };
            let selector = labels(spec, "selector");
            for field in spec.list("servers") {
                if gateways
                    .add_server(field, &object.id, &selector, builder)
                    .is_none()
                {
                    field.same();
                }
            }
            gateways.known.insert(object.id.clone());
            gateways.selectors.push(selector);
        }
        gateways
    }

    /// Returns `None` after reporting that the server is left out.
    fn add_server(
        &mut self,
        field: Field<'a>,
        gateway: &Id,
        selector: &Labels,
        builder: &mut Builder<'a>,
    ) -> Option<()> {
        let number = required(field, "port.number", port(field, "port.number"))?;
        let (transport, terminates) = transport(field)?;
        // These name the server in Istio's own statistics and config.
        field.known(&["name", "port.name", "port.target_port"]);
        field.drop_all(&[(
            "default_endpoint",
            Routing,
            "traffic goes only where routes send it",
        )]);
        let bind = match text(field, "bind").map(str::parse::<IpAddr>) {
            Some(Err(_)) => {
                field.dropped(
                    Routing,
                    "a listener binds only IP addresses, so this server is left out",
                );
                return None;
            }
            address => address
                .and_then(Result::ok)
                .map(|ip| SocketAddr::new(ip, number).to_string()),
        };
        let proxies = selector
            .values()
            .map(String::as_str)
            .collect::<Vec<_>>()
            .join("-");
        let socket = Socket {
            proxies,
            port: number,
            transport,
        };
        let namespace = self.listeners.namespace(&socket, gateway);
        let tls = match field.get("tls").filter(|_| terminates) {
            Some(tls) => Some(termination(tls, gateway, &namespace, transport, builder)?),
            None => None,
        };
        let redirects_to_https = flag(field, "tls.https_redirect") && tls.is_none();
        if tls.is_none() {
            // Istio ignores the other settings of a server that does not terminate TLS.
            field.get("tls").into_iter().for_each(Field::same);
        }
        let server = listeners::Server {
            origin: field,
            gateway: gateway.clone(),
            socket,
            tls,
        };
        let index = self.listeners.add(server, builder.output)?;
        let hosts = texts(field, "hosts").into_iter();
        let hosts: Vec<_> = hosts.map(|it| ServerHost::parse(it, gateway)).collect();
        let listener = &mut self.listeners.all[index];
        listener.fields.extend(compact(json!({ "bind": bind })));
        if listener.tls.is_some()
            && transport == Transport::Http
            && self.servers.iter().any(|it| it.listener == Some(index))
        {
            field.differs(Behavior, SHARED_PORT);
        }
        self.servers.push(Server {
            origin: field,
            gateway: gateway.clone(),
            selector: selector.clone(),
            listener: Some(index),
            hosts,
            redirects_to_https,
        });
        Some(())
    }
}

impl Server<'_> {
    pub(super) fn translates_grpc_web(&self) -> bool {
        keyword(self.origin, "port.protocol").as_deref() == Some("GRPC-WEB")
    }
}

impl ServerHost {
    pub(super) fn parse(text: &str, gateway: &Id) -> Self {
        let (namespace, name) = match text.split_once('/') {
            Some((".", name)) => (Some(&*gateway.namespace), name),
            Some((namespace, name)) => (Some(namespace).filter(|it| *it != "*"), name),
            None => (None, text),
        };
        Self {
            namespace: namespace.map(str::to_owned),
            name: name.to_ascii_lowercase(),
        }
    }
}

/// The listener's protocol, and whether it terminates TLS.
fn transport(server: Field<'_>) -> Option<(Transport, bool)> {
    let protocol = required(server, "port.protocol", keyword(server, "port.protocol"))?;
    let plain = match &*protocol {
        "HTTP" | "HTTP2" | "GRPC" | "GRPC-WEB" | "HTTPS" => Transport::Http,
        "TCP" | "TLS" | "MONGO" | "MYSQL" | "REDIS" => Transport::Tcp,
        _ => {
            server.dropped(
                Routing,
                "Skein does not serve this protocol, so the server is left out",
            );
            return None;
        }
    };
    match keyword(server, "tls.mode").as_deref() {
        Some("SIMPLE" | "MUTUAL" | "OPTIONAL_MUTUAL") => Some((plain, true)),
        None | Some("PASSTHROUGH") if matches!(&*protocol, "HTTPS" | "TLS") => {
            Some((Transport::Passthrough, false))
        }
        None | Some("PASSTHROUGH") => Some((plain, false)),
        Some(_) => {
            server.dropped(
                Routing,
                "this TLS mode needs Istio's own identities, so the server is left out; nodes \
                 carry calls between Services without a gateway",
            );
            None
        }
    }
}

/// The TLS settings of a server, for a Listener in `namespace`.
fn termination(
    tls: Field<'_>,
    gateway: &Id,
    namespace: &str,
    transport: Transport,
    builder: &mut Builder<'_>,
) -> Option<Tls> {
    let mut names = texts(tls, "credential_names");
    names.extend(text(tls, "credential_name"));
    // Istio reads Secrets in the namespace of the gateway's pods, which the Gateway does not name.
    let inventory = builder.inventory;
    let credential = |name: &str| {
        let is_in_root = inventory
            .secrets
            .contains_key(&Id::new(ROOT_NAMESPACE, name));
        secret(
            tls,
            if is_in_root {
                ROOT_NAMESPACE
            } else {
                &gateway.namespace
            },
            name,
        )
    };
    let mut certificates: Vec<_> = names
        .iter()
        .map(|name| credential(name).certificate(namespace, builder))
        .collect();
    let mut trusted_ca = None;
    for files in tls.list("tls_certificates").into_iter().chain([tls]) {
        if let (Some(chain), Some(key)) = (
            text(files, "server_certificate"),
            text(files, "private_key"),
        ) {
            certificates.push(json!({ "certificate_chain": chain, "private_key": key }));
        }
        trusted_ca = text(files, "ca_certificates")
            .map(str::to_owned)
            .or(trusted_ca);
    }
    required(tls, "credentialName", certificates.first())?;

    let mode = keyword(tls, "mode");
    let mut settings = compact(json!({ "minimum_version": minimum_version(tls) }));
    let subject_alt_names = texts(tls, "subject_alt_names");
    let ca_name = text(tls, "ca_cert_credential_name");
    if mode.as_deref() != Some("SIMPLE") {
        if let Some(name) = ca_name {
            trusted_ca = Credential::trusted_ca(&[credential(name)], namespace, builder);
        } else if let Some(name) = names.first() {
            trusted_ca = ca_of(credential(name), namespace, builder);
        }
        let pins = [
            "verify_certificate_spki",
            "verify_certificate_hash",
            "ca_crl",
        ];
        if let Some(field) = pins.iter().find_map(|name| tls.get(name)) {
            field.dropped(
                Security,
                "Skein checks client certificates only by CA and name, so the server is left out; \
                 use `subjectAltNames`",
            );
            return None;
        }
        let client = compact(json!({
            "trusted_ca": required(tls, "caCertificates", trusted_ca)?,
            "mode": (mode.as_deref() == Some("OPTIONAL_MUTUAL")).then_some("optional"),
            "subject_alt_names": subject_alt_names,
            "x_forwarded_client_cert": (transport == Transport::Http).then_some("set"),
        }));
        settings.insert("client_certificate".into(), client.into());
    }
    Some(Tls {
        certificates,
        settings,
    })
}

/// Reads the protocol versions and ciphers, and returns a minimum above Skein's default.
fn minimum_version(tls: Field<'_>) -> Option<&'static str> {
    let ciphers = "Skein offers only its own AEAD cipher suites with forward secrecy";
    tls.drop_all(&[("cipher_suites", Behavior, ciphers)]);
    if !matches!(
        keyword(tls, "max_protocol_version").as_deref(),
        None | Some("TLS_AUTO" | "TLSV1_3")
    ) {
        tls.drop_all(&[(
            "max_protocol_version",
            Behavior,
            "Skein always offers TLS 1.3",
        )]);
    }
    match keyword(tls, "min_protocol_version").as_deref() {
        Some("TLSV1_3") => return Some("TLSv1_3"),
        Some("TLSV1_0" | "TLSV1_1") => tls.drop_all(&[(
            "min_protocol_version",
            Routing,
            "clients need at least TLS 1.2",
        )]),
        _ => {}
    }
    None
}
