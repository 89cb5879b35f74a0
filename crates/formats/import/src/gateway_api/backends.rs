//! Turns `backendRefs` into Clusters, with the TLS of BackendTLSPolicies, or into Services.

use proxy_config::DEFAULT_NAMESPACE;
use serde_json::json;

use super::grants::{Grants, Referrer, kind_of};
use crate::field::Field;
use crate::finding::Impact::{Routing, Security};
use crate::kubernetes::builder::{Builder, Host, Upstream};
use crate::kubernetes::certificates::Credential;
use crate::kubernetes::object::{Id, Object};
use crate::kubernetes::read::{Map, compact, number, port, required, text};
use crate::kubernetes::route::Target;
use crate::kubernetes::service::Protocol;

/// How a route uses its backends.
#[derive(Debug, Clone, Copy)]
pub(super) struct Usage<'s> {
    pub(super) referrer: Referrer<'s>,
    /// Whether the route's parent is a Service, so that its backends are Services too.
    pub(super) is_mesh: bool,
    pub(super) is_http2: bool,
}

/// The backends of a rule.
#[derive(Debug, Default)]
pub(super) struct Split {
    /// Empty unless one of them gets traffic.
    pub(super) targets: Vec<Target>,
    /// The total weight of the invalid backends, whose share the API requires to fail.
    pub(super) invalid_weight: u64,
}

/// One target of a BackendTLSPolicy.
#[derive(Debug)]
struct TlsPolicy<'a> {
    spec: Field<'a>,
    target: Field<'a>,
    service: Id,
    port_name: Option<&'a str>,
}

#[derive(Debug)]
pub(super) struct Backends<'a> {
    pub(super) builder: Builder<'a>,
    pub(super) grants: &'a Grants<'a>,
    policies: Vec<TlsPolicy<'a>>,
    /// The Cluster without endpoints, once it is written.
    no_backend: Option<Id>,
    client_certificate: Option<Credential<'a>>,
}

impl<'a> Backends<'a> {
    pub(super) fn new(
        objects: &[&Object<'a>],
        grants: &'a Grants<'a>,
        client_certificate: Option<Credential<'a>>,
        builder: Builder<'a>,
    ) -> Self {
        let mut policies = Vec::new();
        for (object, spec) in objects.iter().filter_map(|it| Some((it, it.spec(&[])?))) {
            for target in [spec.list("target_refs"), spec.list("target_ref")].concat() {
                if kind_of(target, "Service") != "Service" {
                    target.dropped(
                        Security,
                        "only a Service can be the target, so this gets no TLS",
                    );
                    continue;
                }
                let service = Id::new(
                    &object.id.namespace,
                    text(target, "name").unwrap_or_default(),
                );
                policies.push(TlsPolicy {
                    spec,
                    target,
                    service,
                    port_name: text(target, "section_name"),
                });
            }
        }
        Self {
            builder,
            grants,
            policies,
            no_backend: None,
            client_certificate,
        }
    }

    /// The weighted backends of a rule. Invalid ones are reported with `consequence`.
    pub(super) fn split(
        &mut self,
        references: &[Field<'a>],
        usage: Usage<'_>,
        consequence: &str,
    ) -> Split {
        let mut split = Split::default();
        for reference in references {
            let weight = number(*reference, "weight").unwrap_or(1);
            match self.target(*reference, usage, consequence) {
                Some(target) => split.targets.push(Target { weight, ..target }),
                None => split.invalid_weight = split.invalid_weight.saturating_add(weight),
            }
        }
        if split.targets.iter().all(|target| target.weight == 0) {
            split.targets.clear();
        }
        split
    }

    /// A target without endpoints, for the connections that the API requires to be closed.
    pub(super) fn no_backend(&mut self, origin: Field<'_>, weight: u64) -> Target {
        let output = &mut *self.builder.output;
        let id = self.no_backend.get_or_insert_with(|| {
            let name = output.name("Cluster", DEFAULT_NAMESPACE, "no-backend");
            output.add(
                origin,
                json!({ "kind": "Cluster", "name": name, "service": name }),
            );
            Id::new(DEFAULT_NAMESPACE, &name)
        });
        Target {
            weight,
            ..Target::cluster(id.clone())
        }
    }

    /// One backend. If it cannot be converted, it is reported with `consequence`.
    pub(super) fn target(
        &mut self,
        reference: Field<'a>,
        usage: Usage<'_>,
        consequence: &str,
    ) -> Option<Target> {
        let kind = kind_of(reference, "Service");
        if kind != "Service" {
            reference.dropped(
                Routing,
                &format!("a {kind} is not converted, so {consequence}; add a Cluster for it"),
            );
            return None;
        }
        let id = self
            .grants
            .resolve(reference, "Service", usage.referrer, consequence)?;
        let number = port(reference, "port");
        let declared = self
            .builder
            .inventory
            .port(&id, number)
            .and_then(Protocol::of_port);
        let is_http2 = usage.is_http2 || declared == Some(Protocol::Http2);
        let upstream = Upstream {
            host: Host::Service(id.clone()),
            port: number,
            subset: None,
            is_http2,
        };
        let is_given = !self.builder.given_endpoints(&upstream).is_empty();
        if !is_given && self.builder.inventory.lacks(&id, number) {
            let text = format!(
                "the input has no Service `{id}` with this port, so {consequence}; import it \
                 too, or pass --cluster-endpoint"
            );
            reference.dropped(Routing, &text);
            return None;
        }
        if !usage.is_mesh || is_given {
            return self.cluster(reference, &id, upstream).map(Target::cluster);
        }
        if id.namespace != usage.referrer.namespace {
            let text = format!(
                "calls cannot be routed to a Service in another namespace, so {consequence}"
            );
            reference.dropped(Routing, &text);
            return None;
        }
        let service = self.builder.service(reference, &id);
        let protocol = if is_http2 {
            Protocol::Http2
        } else {
            Protocol::Http
        };
        service.route_to(reference, number, protocol)
    }

    fn cluster(&mut self, origin: Field<'a>, service: &Id, upstream: Upstream) -> Option<Id> {
        if let Some(id) = self.builder.cluster(&upstream) {
            return Some(id);
        }
        let endpoints = match self.builder.given_endpoints(&upstream) {
            given if given.is_empty() => json!(self.builder.endpoints(origin, &upstream)?),
            given => json!(given),
        };
        let http = upstream.is_http2.then_some("h2");
        let tls = self.tls(service, upstream.port);
        let fields = compact(json!({ "endpoints": endpoints, "http": http, "tls": tls }));
        Some(
            self.builder
                .add_cluster(origin, &service.namespace, upstream, fields),
        )
    }

    fn tls(&mut self, service: &Id, number: Option<u16>) -> Option<Map> {
        let declared = self.builder.inventory.port(service, number);
        let applies = |policy: &&TlsPolicy<'a>| {
            // Without the Service, a policy for one named port may be for this one.
            policy.service == *service
                && (policy.port_name.is_none()
                    || declared.is_none_or(|it| it.name == policy.port_name))
        };
        let policy = self
            .policies
            .iter()
            .filter(applies)
            .min_by_key(|it| it.port_name.is_none())?;
        if policy.port_name.is_some() && declared.is_none() {
            policy.target.differs(
                Routing,
                "the port's name is unknown, so every port of the Service gets TLS; import the \
                 Service too",
            );
        }
        let spec = policy.spec;
        spec.drop_all(&[(
            "options",
            Security,
            "an implementation's own TLS options do not apply; check the Cluster's `tls`",
        )]);
        let validation = required(spec, "validation", spec.get("validation"))?;
        let credential = |origin: Field<'a>| Credential {
            origin,
            id: Id::new(&service.namespace, text(origin, "name").unwrap_or_default()),
            is_config_map: kind_of(origin, "ConfigMap") != "Secret",
        };
        let sources: Vec<_> = validation
            .list("ca_certificate_refs")
            .into_iter()
            .map(credential)
            .collect();
        if text(validation, "well_known_ca_certificates") != Some("System") {
            required(validation, "caCertificateRefs", sources.first())?;
        }
        let name = |item| {
            text(item, "type");
            text(item, "hostname").or_else(|| text(item, "uri"))
        };
        let names = validation.list("subject_alt_names").into_iter();
        let certificate = self.client_certificate.as_ref();
        let (namespace, builder) = (&service.namespace, &mut self.builder);
        Some(compact(json!({
            "trusted_ca": Credential::trusted_ca(&sources, namespace, builder),
            "sni": required(validation, "hostname", text(validation, "hostname"))?,
            "subject_alt_names": names.filter_map(name).collect::<Vec<_>>(),
            "certificate": certificate.map(|it| it.certificate(namespace, builder)),
        })))
    }

    /// Writes the backends. A Service with a BackendTLSPolicy gets a Cluster also without a route.
    pub(super) fn finish(mut self, origin: Option<Field<'_>>) {
        let targets: Vec<_> = self
            .policies
            .iter()
            .map(|it| (it.target, it.service.clone()))
            .collect();
        for (target, service) in targets {
            let host = Host::Service(service.clone());
            if !self.builder.has_cluster(&host) {
                let port = self
                    .builder
                    .inventory
                    .port(&service, None)
                    .map_or(443, |it| it.number);
                self.cluster(
                    target,
                    &service,
                    Upstream {
                        host,
                        port: Some(port),
                        subset: None,
                        is_http2: false,
                    },
                );
            }
        }
        // The others lost to an older policy, or are for ports that no route uses.
        for validation in self
            .policies
            .iter()
            .filter_map(|it| it.spec.get("validation"))
        {
            validation.known(&[
                "hostname",
                "well_known_ca_certificates",
                "ca_certificate_refs.group",
                "ca_certificate_refs.kind",
                "ca_certificate_refs.name",
                "subject_alt_names.type",
                "subject_alt_names.hostname",
                "subject_alt_names.uri",
            ]);
        }
        self.builder.finish(origin);
    }
}
