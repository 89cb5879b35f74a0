//! Gateways. Their listeners are called sections here, since those on one port share a Listener.

use std::collections::BTreeSet;

use serde_json::json;

use super::grants::{Grants, Referrer, kind_of};
use crate::field::Field;
use crate::finding::Impact::{Behavior, Routing, Security};
use crate::kubernetes::annotations;
use crate::kubernetes::builder::Builder;
use crate::kubernetes::certificates::Credential;
use crate::kubernetes::listeners::{Listeners, Server, Socket, Tls, Transport};
use crate::kubernetes::object::{Id, Object};
use crate::kubernetes::read::{Map, compact, keyword, port, required, text};

const LEFT_OUT: &str = "the listener is left out";
/// The fields of `allowedRoutes`, which are read for each route that wants to attach.
const ALLOWED_ROUTES: [&str; 7] = [
    "kinds.group",
    "kinds.kind",
    "namespaces.from",
    "namespaces.selector.match_labels",
    "namespaces.selector.match_expressions.key",
    "namespaces.selector.match_expressions.operator",
    "namespaces.selector.match_expressions.values",
];

#[derive(Debug)]
pub(super) struct Section<'a> {
    pub(super) origin: Field<'a>,
    pub(super) gateway: Id,
    pub(super) name: Option<&'a str>,
    /// `None` stands for every http listener, if the Gateway is not in the input.
    pub(super) listener: Option<usize>,
    pub(super) hostname: String,
    pub(super) allowed_routes: Option<Field<'a>>,
}

#[derive(Debug, Default)]
pub(super) struct Gateways<'a> {
    pub(super) listeners: Listeners<'a>,
    pub(super) sections: Vec<Section<'a>>,
    /// The Gateways in the input.
    pub(super) known: BTreeSet<Id>,
    /// The certificate that backends with TLS get.
    pub(super) client_certificate: Option<Credential<'a>>,
}

/// What reading the sections of one Gateway takes.
struct Reader<'a, 'r> {
    id: &'r Id,
    spec: Field<'a>,
    grants: &'r Grants<'a>,
    builder: &'r mut Builder<'a>,
}

impl<'a> Gateways<'a> {
    pub(super) fn read(
        objects: &[&Object<'a>],
        grants: &Grants<'a>,
        builder: &mut Builder<'a>,
    ) -> Self {
        let mut gateways = Self::default();
        for object in objects {
            let Some(spec) = required(object.field, "spec", object.spec(&[])) else {
                continue;
            };
            // Skein serves every class.
            text(spec, "gateway_class_name");
            if let Some(infrastructure) = spec.get("infrastructure") {
                annotations::report_blocking(infrastructure);
            }
            spec.drop_all(&[
                (
                    "addresses",
                    Behavior,
                    "the listeners bind each node's --proxy-ip; set `bind` for another address",
                ),
                (
                    "infrastructure",
                    Behavior,
                    "Skein creates no pods or load balancers",
                ),
                (
                    "allowed_listeners",
                    Behavior,
                    "only the Gateway's own listeners are served",
                ),
                (
                    "default_scope",
                    Routing,
                    "only routes that name this Gateway attach to it",
                ),
            ]);
            let mut reader = Reader {
                id: &object.id,
                spec,
                grants,
                builder,
            };
            for field in spec.list("listeners") {
                if gateways.add_section(field, &mut reader).is_none() {
                    field.same();
                }
            }
            account_for_frontend(spec);
            let paths = [
                "tls.backend.client_certificate_ref",
                "backend_tls.client_certificate_ref",
            ];
            match paths.iter().find_map(|path| spec.at(path)) {
                Some(field) if objects.len() > 1 => field.dropped(
                    Routing,
                    "all Gateways share the Clusters, so backends get no client certificate; set \
                     the Cluster's `tls.certificate`",
                ),
                field => {
                    gateways.client_certificate = field
                        .and_then(|it| reader.credential(it, "backends get no client certificate"))
                }
            }
            gateways.known.insert(object.id.clone());
        }
        gateways.reject_misdirected_requests();
        gateways
    }

    /// The API asks for a 421 if a request's host belongs to another section than its SNI.
    fn reject_misdirected_requests(&mut self) {
        for (index, listener) in self.listeners.all.iter_mut().enumerate() {
            let sections = self.sections.iter().filter(|it| it.listener == Some(index));
            let names: BTreeSet<_> = sections.map(|it| &it.hostname).collect();
            if names.len() > 1
                && listener.tls.is_some()
                && listener.socket.transport == Transport::Http
            {
                listener.fields.insert("sni_domains".into(), json!(names));
            }
        }
    }

    /// Returns `None` after reporting that the section is left out.
    fn add_section(&mut self, field: Field<'a>, reader: &mut Reader<'a, '_>) -> Option<()> {
        let number = required(field, "port", port(field, "port"))?;
        let protocol = required(field, "protocol", keyword(field, "protocol"))?;
        let is_passthrough = keyword(field, "tls.mode").as_deref() == Some("PASSTHROUGH");
        let (transport, terminates) = match &*protocol {
            "HTTP" => (Transport::Http, false),
            "HTTPS" | "TLS" if is_passthrough => (Transport::Passthrough, false),
            "HTTPS" => (Transport::Http, true),
            "TLS" => (Transport::Tcp, true),
            "TCP" => (Transport::Tcp, false),
            "UDP" => (Transport::Udp, false),
            _ => {
                field.dropped(
                    Routing,
                    &format!("Skein does not serve this protocol, so {LEFT_OUT}"),
                );
                return None;
            }
        };
        let gateway = reader.id.clone();
        let proxies = gateway
            .reference_from(proxy_config::DEFAULT_NAMESPACE)
            .replace('/', ".");
        let socket = Socket {
            proxies,
            port: number,
            transport,
        };
        let tls = match terminates {
            true => Some(reader.termination(field, number)?),
            false => None,
        };
        if is_passthrough {
            field.get("tls").into_iter().for_each(Field::same);
        }
        let server = Server {
            origin: field,
            gateway: gateway.clone(),
            socket,
            tls,
        };
        let index = self.listeners.add(server, reader.builder.output)?;
        if reader.grants.lacks_protection("Gateway", &gateway) {
            field.differs(
                Security,
                "a policy that protects this Gateway is not converted, so an `authorize` filter \
                 denies all traffic",
            );
            let filters = json!({ "filters": [{ "authorize": { "allow": [] } }] });
            self.listeners.all[index].fields.extend(compact(filters));
        }
        let allowed_routes = field.get("allowed_routes");
        allowed_routes.inspect(|it| it.known(&ALLOWED_ROUTES));
        let hostname = text(field, "hostname").unwrap_or("*").to_ascii_lowercase();
        self.sections.push(Section {
            origin: field,
            gateway,
            name: text(field, "name"),
            listener: Some(index),
            hostname,
            allowed_routes,
        });
        Some(())
    }
}

impl<'a> Reader<'a, '_> {
    fn credential(&self, reference: Field<'a>, consequence: &str) -> Option<Credential<'a>> {
        let kind = kind_of(reference, "Secret");
        if !matches!(&*kind, "Secret" | "ConfigMap") {
            reference.dropped(
                Routing,
                &format!("Skein cannot read a {kind}, so {consequence}"),
            );
            return None;
        }
        let from = Referrer {
            kind: "Gateway",
            namespace: &self.id.namespace,
        };
        let id = self.grants.resolve(reference, &kind, from, consequence)?;
        Some(Credential {
            origin: reference,
            id,
            is_config_map: kind == "ConfigMap",
        })
    }

    fn credentials(&self, references: Vec<Field<'a>>) -> Option<Vec<Credential<'a>>> {
        references
            .into_iter()
            .map(|it| self.credential(it, LEFT_OUT))
            .collect()
    }

    fn termination(&mut self, section: Field<'a>, number: u16) -> Option<Tls> {
        let credentials = self.credentials(section.list("tls.certificate_refs"))?;
        if credentials.is_empty() {
            section.dropped(
                Routing,
                &format!(
                    "it has no `certificateRefs`, so {LEFT_OUT}; add a Listener with `tls: auto`"
                ),
            );
            return None;
        }
        section.drop_all(&[(
            "tls.options",
            Security,
            "an implementation's own TLS options do not apply; check the Listener's `tls`",
        )]);
        let namespace = &self.id.namespace;
        let certificates = credentials
            .iter()
            .map(|it| it.certificate(namespace, self.builder))
            .collect();

        let mut per_port = self.spec.list("tls.frontend.per_port").into_iter();
        let validation = match per_port.find(|it| port(*it, "port") == Some(number)) {
            Some(own) => own.at("tls.validation"),
            None => self.spec.at("tls.frontend.default.validation"),
        };
        let settings = match section.at("tls.frontend_validation").or(validation) {
            Some(validation) => self.client_validation(validation)?,
            None => Map::new(),
        };
        Some(Tls {
            certificates,
            settings,
        })
    }

    fn client_validation(&mut self, field: Field<'a>) -> Option<Map> {
        let sources = self.credentials(field.list("ca_certificate_refs"))?;
        let trusted_ca = Credential::trusted_ca(&sources, &self.id.namespace, self.builder);
        let is_optional = text(field, "mode") == Some("AllowInsecureFallback");
        if is_optional {
            field.differs(
                Behavior,
                "clients need no certificate, but one that is invalid is rejected",
            );
        }
        let client = compact(json!({
            "trusted_ca": required(field, "caCertificateRefs", trusted_ca)?,
            "mode": is_optional.then_some("optional"),
        }));
        Some(compact(json!({ "client_certificate": client })))
    }
}

/// The settings for ports without TLS have no effect, so no section reads them.
fn account_for_frontend(spec: Field<'_>) {
    spec.known(&["tls.frontend.per_port.port"]);
    let per_port = spec
        .list("tls.frontend.per_port")
        .into_iter()
        .map(|it| it.get("tls"));
    for tls in per_port.chain([spec.at("tls.frontend.default")]).flatten() {
        tls.known(&["validation.mode"]);
        for reference in tls.list("validation.ca_certificate_refs") {
            reference.known(&["group", "kind", "namespace", "name"]);
        }
    }
}
