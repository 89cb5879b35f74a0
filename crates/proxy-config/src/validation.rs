//! What a resource must fulfil whatever else there is.
//!
//! Owns the rules between the fields of one resource. Never repeats what a word's type proves.

use std::collections::HashSet;
use std::hash::Hash;

use crate::compiled::UpstreamHttp;
use crate::diagnostic::suggest;
use crate::resource::{
    ClusterSpec, DefaultsSpec, Expectation, Resource, RouteSpec, Spec, VirtualHostSpec,
};
use crate::syntax::decode::FieldError;
use crate::syntax::tree::Position;
use crate::value::host::{Authority, split_host};
use crate::value::path::{EscapedSlashes, normalize_path};
use crate::value::units::{Size, Time};
use crate::value::{DEFAULT_NAMESPACE, DnsName};

/// The most that `max_response_headers` can be; a header map holds about 24,000 names.
const RESPONSE_HEADERS_MAX: u32 = 10_000;
/// The bounds of a request or response head.
const HEAD_SIZE_MIN: Size = Size(1 << 10);
const HEAD_SIZE_MAX: Size = Size(1 << 20);

/// All faults of `resource`.
pub(super) fn check(resource: &Resource) -> Vec<FieldError> {
    let mut findings = Findings(Vec::new());
    let words = [
        ("labels", &resource.metadata.labels),
        ("annotations", &resource.metadata.annotations),
    ];
    for (field, words) in words {
        let has_key = words.values().any(|text| text.contains("PRIVATE KEY-----"));
        findings.refuse_if(has_key, field, || {
            "a private key stands where one can read it; put it into a Secret as `private_key`"
                .into()
        });
    }
    match &resource.spec {
        Spec::Defaults(spec) => {
            let name = (
                resource.metadata.namespace.as_str(),
                resource.metadata.name.as_str(),
            );
            let is_default = name == (DEFAULT_NAMESPACE, DEFAULT_NAMESPACE);
            findings.refuse_if(!is_default, "name", || {
                "there is one Defaults only; leave out its name and namespace".into()
            });
            findings.refuse_if(resource.metadata.nodes.is_some(), "nodes", || {
                "Defaults are mesh-wide; leave `nodes` out".into()
            });
            check_defaults(spec, &mut findings);
        }
        Spec::Cluster(spec) => check_cluster(spec, &mut findings),
        Spec::VirtualHost(spec) => check_virtual_host(spec, &mut findings),
        Spec::Listener(spec) => crate::kind::listener::validate::check(spec, &mut findings),
        Spec::Secret(spec) => {
            findings.refuse_if(resource.metadata.nodes.is_some(), "nodes", || {
                "a Secret is where it is used; leave `nodes` out".into()
            });
            crate::kind::secret::validate::check(spec, &mut findings);
        }
    }
    findings.0
}

pub(crate) struct Findings(Vec<FieldError>);

impl Findings {
    /// Records a fault whose text is `fault; remedy`.
    pub(crate) fn refuse_if(
        &mut self,
        wrong: bool,
        path: impl Into<String>,
        text: impl FnOnce() -> String,
    ) {
        if wrong {
            self.0.push(FieldError {
                path: path.into(),
                text: text(),
                position: Position::default(),
            });
        }
    }

    pub(crate) fn refuse_zero_time(&mut self, path: impl Into<String>, time: Option<Time>) {
        self.refuse_if(time.is_some_and(|time| time.0.is_zero()), path, || {
            "no time at all; give more than 0s".into()
        });
    }

    pub(crate) fn refuse_zero(&mut self, path: impl Into<String>, number: Option<u32>) {
        self.refuse_if(number == Some(0), path, || {
            "it is 0; give at least 1".into()
        });
    }

    pub(crate) fn refuse_percent(&mut self, path: impl Into<String>, percent: Option<u8>) {
        self.refuse_if(percent.is_some_and(|percent| percent > 100), path, || {
            "it is more than 100 percent; give 0 to 100".into()
        });
    }

    pub(crate) fn refuse_repeats<T: Hash + Eq + ToString>(
        &mut self,
        path: &str,
        items: impl IntoIterator<Item = T>,
    ) {
        let mut seen = HashSet::new();
        for (index, item) in items.into_iter().enumerate() {
            let text = item.to_string();
            self.refuse_if(!seen.insert(item), format!("{path}[{index}]"), || {
                format!("`{text}` is given twice; keep one of them")
            });
        }
    }
}

fn check_defaults(spec: &DefaultsSpec, findings: &mut Findings) {
    if let Some(retry) = &spec.retry {
        crate::policy::retry::validate::check(retry, "retry", findings);
    }
    findings.refuse_zero_time("connect_timeout", spec.connect_timeout);
    findings.refuse_zero_time("head_timeout", spec.head_timeout);
    findings.refuse_zero_time("idle_timeout", spec.idle_timeout);
    findings.refuse_zero_time("stream_idle_timeout", spec.stream_idle_timeout);
    check_head_size("max_head_size", spec.max_head_size, findings);
}

fn check_head_size(path: &str, size: Option<Size>, findings: &mut Findings) {
    let is_valid = |size: Size| (HEAD_SIZE_MIN..=HEAD_SIZE_MAX).contains(&size);
    findings.refuse_if(size.is_some_and(|size| !is_valid(size)), path, || {
        format!("out of bounds; give {HEAD_SIZE_MIN} to {HEAD_SIZE_MAX}")
    });
}

fn check_http_options(spec: &ClusterSpec, findings: &mut Findings) {
    check_head_size(
        "max_response_head_size",
        spec.max_response_head_size,
        findings,
    );
    let is_valid = |count: u32| (1..=RESPONSE_HEADERS_MAX).contains(&count);
    findings.refuse_if(
        spec.max_response_headers
            .is_some_and(|count| !is_valid(count)),
        "max_response_headers",
        || format!("out of bounds; give 1 to {RESPONSE_HEADERS_MAX}"),
    );
    findings.refuse_if(
        spec.preserve_header_case && spec.http == UpstreamHttp::H2,
        "preserve_header_case",
        || "HTTP/2 has lower-case header names only; remove it, or use `http: h1`".into(),
    );
}

fn check_cluster(spec: &ClusterSpec, findings: &mut Findings) {
    let empty = spec.endpoints.is_empty() && spec.service.is_none();
    findings.refuse_if(empty, "endpoints", || {
        "there is no endpoint; give at least one ip:port or host:port, or a `service`".into()
    });
    findings.refuse_repeats("endpoints", spec.endpoints.iter().map(|e| e.address()));
    for (index, endpoint) in spec.endpoints.iter().enumerate() {
        findings.refuse_zero(
            format!("endpoints[{index}].weight"),
            Some(endpoint.weight()),
        );
        let is_service = matches!(endpoint.address().name(), Some(DnsName::Service(_)));
        findings.refuse_if(
            is_service && endpoint.weight() > 1,
            format!("endpoints[{index}].weight"),
            || "the records of a service have weights of their own; leave it out".into(),
        );
    }
    if let Some(probe) = &spec.probe {
        crate::policy::health_check::validate::check(probe, findings);
    }
    check_http_options(spec, findings);
    findings.refuse_zero("limits.connections", spec.limits.connections);
    findings.refuse_zero("limits.tunnels", spec.limits.tunnels);
    findings.refuse_percent("limits.retry_budget", spec.limits.retry_budget);
    findings.refuse_zero_time("connect_timeout", spec.connect_timeout);
    findings.refuse_zero_time("idle_timeout", spec.idle_timeout);
    findings.refuse_percent("panic_threshold", spec.panic_threshold);
    let shared = spec.proxy_protocol.is_some() && spec.http != UpstreamHttp::H1;
    findings.refuse_if(shared, "proxy_protocol", || {
        "an HTTP/2 connection carries requests of many clients, and the header names one; use `http: h1`"
            .into()
    });
    crate::policy::headers::validate::check(&spec.headers, "headers", findings);
    crate::policy::balance::validate::check_cluster(spec, findings);
    crate::policy::connections::validate::check(&spec.connections, spec.http, findings);
    crate::policy::subset::validate::check_cluster(spec, findings);
    if let Some(spec) = &spec.outlier {
        crate::policy::outlier::validate::check(spec, findings);
    }
    let is_open = spec.http == UpstreamHttp::Auto && spec.tls.is_none();
    findings.refuse_if(is_open, "http", || {
        "which HTTP is spoken is agreed on in the TLS handshake; add `tls`, or give h1 or h2".into()
    });
    if let Some(tls) = &spec.tls {
        crate::policy::tls::validate::check_cluster(tls, findings);
        let offered = tls.alpn.as_ref();
        let lacks_h2 = offered.is_some_and(|all| all.iter().all(|one| one.as_str() != "h2"));
        let is_mute = spec.http == UpstreamHttp::H2 && lacks_h2;
        findings.refuse_if(is_mute, "tls.alpn", || {
            "HTTP/2 has to be agreed on, and is not offered; add h2, or leave this out".into()
        });
        let has_name = tls.sni.is_some() || tls.auto_sni;
        let nameless = !has_name && tls.subject_alt_names.is_empty();
        let has_socket = spec
            .endpoints
            .iter()
            .any(|e| e.address().socket().is_some());
        findings.refuse_if(nameless && has_socket, "tls.sni", || {
            "a Unix socket has no name that a certificate could be for; give one".into()
        });
    }
}

fn check_virtual_host(spec: &VirtualHostSpec, findings: &mut Findings) {
    findings.refuse_if(
        spec.listeners.as_ref().is_some_and(Vec::is_empty),
        "listeners",
        || "the list is empty; leave it out for every http listener".into(),
    );
    findings.refuse_repeats("listeners", spec.listeners.iter().flatten());
    findings.refuse_if(spec.domains.is_empty(), "domains", || {
        "there is no domain; give at least one, \"*\" for all".into()
    });
    findings.refuse_repeats("domains", &spec.domains);
    crate::policy::headers::validate::check(&spec.headers, "headers", findings);
    findings.refuse_if(spec.routes.is_empty(), "routes", || {
        "there is no route; give at least one".into()
    });
    for (index, route) in spec.routes.iter().enumerate() {
        check_route(route, &format!("routes[{index}]"), findings);
    }
    for (index, expectation) in spec.expect.iter().enumerate() {
        check_expectation(
            expectation,
            &spec.domains,
            &format!("expect[{index}]"),
            findings,
        );
    }
}

fn check_route(route: &RouteSpec, path: &str, findings: &mut Findings) {
    crate::kind::virtual_host::route::action::validate::check(route, path, findings);
    crate::matching::validate::check(&route.matches, &format!("{path}.match"), findings);
    if let Some(retry) = &route.retry {
        crate::policy::retry::validate::check(retry, &format!("{path}.retry"), findings);
    }
    let limit = route.max_stream_duration;
    findings.refuse_zero_time(format!("{path}.max_stream_duration"), limit);
    crate::policy::headers::validate::check(&route.headers, &format!("{path}.headers"), findings);
    crate::policy::balance::validate::check_hash(&route.hash, &format!("{path}.hash"), findings);
    crate::policy::subset::validate::check_route(route, path, findings);
}

fn check_expectation(
    expectation: &Expectation,
    domains: &[Authority],
    path: &str,
    findings: &mut Findings,
) {
    let forwarded = usize::from(expectation.to.is_some())
        + usize::from(expectation.status.is_some())
        + usize::from(expectation.redirect.is_some());
    findings.refuse_if(forwarded != 1, path, || {
        "an expectation says one thing; give `to: <cluster>`, `status: 404` or `redirect: <url>`"
            .into()
    });
    findings.refuse_if(
        expectation
            .status
            .is_some_and(|status| !(200..=599).contains(&status)),
        format!("{path}.status"),
        || "not the status of an answer; give 200 to 599".into(),
    );
    let requested = expectation.get.split('?').next().unwrap_or_default();
    if let Err(error) = normalize_path(requested, EscapedSlashes::Keep) {
        findings.refuse_if(true, format!("{path}.get"), || {
            format!("{requested:?} is not a path: {error}; write it as /like/this")
        });
    }
    let Some(host) = &expectation.host else {
        return;
    };
    let served = split_host(host)
        .is_ok_and(|(host, port)| domains.iter().any(|one| one.matches(&host, port)));
    let domains: Vec<_> = domains.iter().map(ToString::to_string).collect();
    let known: Vec<_> = domains.iter().map(String::as_str).collect();
    findings.refuse_if(!served, format!("{path}.host"), || {
        format!("`{host}` is none of the domains; {}", suggest(host, &known))
    });
}
