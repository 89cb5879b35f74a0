//! The rules for listeners: what goes with which protocol.

use std::collections::HashMap;

use crate::policy::connections::validate;
use crate::policy::headers::validate as headers;
use crate::policy::subset::validate as subset;
use crate::policy::tls::validate as tls;
use crate::resource::{HeadersSpec, ListenerProtocol, ListenerSpec, TlsRouteSpec};
use crate::validation::Findings;
use crate::value::ServerName;

/// So many routes can be at one listener, and so many names in one of them.
const ROUTES_MAX: usize = 10_000;
const NAMES_MAX: usize = 1024;
/// So many are looked through for each connection.
const SOURCES_MAX: usize = 256;

pub(crate) fn check(spec: &ListenerSpec, findings: &mut Findings) {
    headers::check(&spec.headers, "headers", findings);
    if let Some(tls) = &spec.tls {
        tls::check_listener(tls, spec.protocol, findings);
    }
    let is_http = spec.protocol == ListenerProtocol::Http;
    let is_passthrough = spec.protocol == ListenerProtocol::TlsPassthrough;
    let edits = spec.headers != HeadersSpec::default();
    let word = match spec.protocol {
        ListenerProtocol::Http => "http",
        ListenerProtocol::Tcp => "tcp",
        ListenerProtocol::Udp => "udp",
        ListenerProtocol::TlsPassthrough => "tls_passthrough",
    };
    findings.refuse_if(edits && !is_http, "headers", || {
        format!("a {word} listener sees no headers; leave it out")
    });
    findings.refuse_if(
        !spec.routes.is_empty() && !is_passthrough,
        "routes",
        || match is_http {
            true => "an http listener has no routes; attach a VirtualHost to it".into(),
            false => "only a tls_passthrough listener has routes; use `to`".into(),
        },
    );
    if let Some(to) = &spec.to {
        subset::check_targets(to, "to", findings);
    }
    check_clients(spec, word, findings);
    check_sources(spec, findings);
    match spec.protocol {
        ListenerProtocol::Tcp => {
            findings.refuse_if(spec.to.is_none(), "to", || {
                "a tcp listener needs to know where connections go; add `to: <cluster>`".into()
            });
        }
        ListenerProtocol::Udp => {
            findings.refuse_if(spec.to.is_none(), "to", || {
                "a udp listener needs to know where datagrams go; add `to: <cluster>`".into()
            });
            findings.refuse_if(spec.tls.is_some(), "tls", || {
                "TLS needs connections; leave it out, or use another protocol".into()
            });
            findings.refuse_if(spec.proxy_protocol.is_some(), "proxy_protocol", || {
                "datagrams have no PROXY header; leave it out".into()
            });
        }
        ListenerProtocol::TlsPassthrough => {
            findings.refuse_if(spec.tls.is_some(), "tls", || {
                "TLS that is passed on is not ended here; leave `tls` out, or use `protocol: tcp`"
                    .into()
            });
            findings.refuse_if(
                spec.to.is_none() && spec.routes.is_empty(),
                "routes",
                || {
                    "nothing goes anywhere; give `routes`, or `to: <cluster>` for all connections"
                        .into()
                },
            );
            check_routes(&spec.routes, findings);
        }
        ListenerProtocol::Http => {
            findings.refuse_if(spec.to.is_some(), "to", || {
                "an http listener has no `to`; attach a VirtualHost to it".into()
            });
        }
    }
}

/// What is said of the clients of an http listener, and of no other.
fn check_clients(spec: &ListenerSpec, word: &str, findings: &mut Findings) {
    if spec.protocol == ListenerProtocol::Http {
        findings.refuse_zero_time("idle_timeout", spec.idle_timeout);
        findings.refuse_zero_time("head_timeout", spec.head_timeout);
        findings.refuse_zero_time("stream_idle_timeout", spec.stream_idle_timeout);
        if let Some(keepalive) = &spec.connection_keepalive {
            validate::check_keepalive(keepalive, "connection_keepalive", findings);
        }
        return;
    }
    for (field, is_given) in [
        ("head_timeout", spec.head_timeout.is_some()),
        ("stream_idle_timeout", spec.stream_idle_timeout.is_some()),
        ("request_timeout", spec.request_timeout.is_some()),
        ("connection_keepalive", spec.connection_keepalive.is_some()),
    ] {
        findings.refuse_if(is_given, field, || {
            format!("a {word} listener sees no requests; leave it out, or use `idle_timeout`")
        });
    }
    for (field, is_given) in [
        ("trusted_hops", spec.trusted_hops.is_some()),
        ("escaped_slashes", spec.escaped_slashes.is_some()),
        ("lenient_urls", spec.lenient_urls.is_some()),
    ] {
        findings.refuse_if(is_given, field, || {
            format!("a {word} listener sees no requests; leave it out")
        });
    }
}

fn check_sources(spec: &ListenerSpec, findings: &mut Findings) {
    if let Some(trusted) = spec
        .proxy_protocol
        .as_ref()
        .and_then(|it| it.trusted_sources())
    {
        let path = "proxy_protocol.trusted_sources";
        findings.refuse_if(trusted.is_empty(), path, || {
            "nobody is trusted; give at least one, or leave it out for everybody".into()
        });
        findings.refuse_if(trusted.len() > SOURCES_MAX, path, || {
            format!("there are more than {SOURCES_MAX}; use larger ranges")
        });
        findings.refuse_repeats(path, trusted);
    }
}

fn check_routes(routes: &[TlsRouteSpec], findings: &mut Findings) {
    findings.refuse_if(routes.len() > ROUTES_MAX, "routes", || {
        format!("there are more than {ROUTES_MAX}; use wildcards, or several listeners")
    });
    // Of a name: the route that takes all its connections.
    let mut taken: HashMap<&ServerName, usize> = HashMap::new();
    for (index, route) in routes.iter().enumerate() {
        let path = format!("routes[{index}].match");
        let (names, alpn) = (&route.matches.server_names, &route.matches.alpn);
        findings.refuse_if(names.is_empty() && alpn.is_empty(), path.clone(), || {
            "it matches everything; give `server_names`, or use the listener's `to`".into()
        });
        findings.refuse_if(
            names.len() > NAMES_MAX,
            format!("{path}.server_names"),
            || format!("there are more than {NAMES_MAX} names; use several routes, or wildcards"),
        );
        findings.refuse_repeats(&format!("{path}.server_names"), names);
        findings.refuse_repeats(&format!("{path}.alpn"), alpn);
        for (at, name) in names.iter().enumerate() {
            if let Some(by) = taken.get(name) {
                findings.refuse_if(true, format!("{path}.server_names[{at}]"), || {
                    format!(
                        "routes[{by}] takes all connections for `{name}` before; remove it from one \
                         of them, or put this one first"
                    )
                });
            }
        }
        if alpn.is_empty() {
            for name in names {
                taken.entry(name).or_insert(index);
            }
        }
    }
}
