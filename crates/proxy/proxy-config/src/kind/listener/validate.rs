//! Validation of a listener: which fields each protocol allows, and the rules towards other
//! resources.

use super::{ListenerProtocol, ListenerSpec};
use crate::kind::Spec;
use crate::kind::filter::FilterSpec;
use crate::kind::listener::passthrough::TlsRouteSpec;
use crate::kind::resource::Resource;
use crate::policy::error_pages::ErrorPageSpec;
use crate::policy::forwarded::validate_trusted_proxies;
use crate::policy::headers::HeadersSpec;
use crate::policy::sni_domains::SniDomains;
use crate::validation::Validator;

pub(super) fn validate_listener(spec: &ListenerSpec, at: Validator<'_>) {
    // The fields bound to `_` are unconstrained, or checked by `validate_client_settings`.
    let ListenerSpec {
        bind: _,
        protocol,
        tls,
        redirect_to_https: _,
        proxy_protocol,
        connections_per_client,
        routes,
        to,
        idle_timeout: _,
        head_timeout: _,
        stream_idle_timeout: _,
        request_timeout: _,
        trusted_proxies,
        trusted_hops: _,
        untrusted_forwarded_headers: _,
        sni_domains,
        escaped_slashes: _,
        lenient_urls: _,
        http2: _,
        http3: _,
        http3_advertised_port: _,
        connection_keepalive: _,
        headers,
        error_pages,
        filters,
    } = spec;
    FilterSpec::validate_all(filters, at.field("filters"));
    if !spec.is_http() {
        validate_connection_filters(filters, at.field("filters"));
    }
    headers.validate(at.field("headers"));
    ErrorPageSpec::validate_all(error_pages, at.field("error_pages"));
    if let Some(tls) = tls {
        tls.fields().validate(spec.is_http(), at.field("tls"));
    }
    validate_redirect(spec, at.field("redirect_to_https"));
    at.field("headers").reject_if(
        !spec.is_http() && *headers != HeadersSpec::default(),
        "applies only to http listeners; remove it",
    );
    if !routes.is_empty() && *protocol != ListenerProtocol::TlsPassthrough {
        at.field("routes").reject(match spec.is_http() {
            true => "an http listener has no routes; attach a VirtualHost to it",
            false => "only a tls_passthrough listener has routes; use `to`",
        });
    }
    if let Some(to) = to {
        to.validate(at.field("to"));
    }
    validate_client_settings(spec, at);
    validate_trusted_proxies(trusted_proxies.as_deref(), at.field("trusted_proxies"));
    SniDomains::validate(sni_domains, tls.is_some(), at.field("sni_domains"));
    if let Some(proxy_protocol) = proxy_protocol {
        proxy_protocol.validate(at.field("proxy_protocol"));
    }
    super::http3::validate(spec, at);
    if let Some(limit) = connections_per_client {
        let at = at.field("connections_per_client");
        at.field("max").nonzero(Some(limit.max));
        at.reject_if(
            *protocol == ListenerProtocol::Udp,
            "not supported over UDP, where a source address can be forged; remove it",
        );
    }
    validate_protocol(spec, at);
}

fn validate_redirect(spec: &ListenerSpec, at: Validator<'_>) {
    if let Some(port) = spec.redirect_to_https {
        at.reject_if(port == 0, "invalid port; set that of HTTPS, such as 443");
        at.reject_if(
            !spec.is_http() || spec.tls.is_some(),
            "applies only to http listeners without `tls`; remove it",
        );
    }
}

fn validate_connection_filters(filters: &[FilterSpec], at: Validator<'_>) {
    for (index, filter) in filters.iter().enumerate() {
        let at = at.item(index);
        match &filter.authorize {
            Some(authorize) => authorize.validate_for_connections(at.field("authorize")),
            None => at.reject("only `authorize` applies to this protocol; remove the filter"),
        }
    }
}

fn validate_protocol(spec: &ListenerSpec, at: Validator<'_>) {
    let (at_to, at_tls) = (at.field("to"), at.field("tls"));
    match spec.protocol {
        ListenerProtocol::Http => at_to.reject_if(
            spec.to.is_some(),
            "an http listener has no `to`; attach a VirtualHost to it",
        ),
        ListenerProtocol::Tcp => at_to.reject_if(
            spec.to.is_none(),
            "a tcp listener needs a target; add `to: <cluster>`",
        ),
        ListenerProtocol::Udp => {
            at_to.reject_if(
                spec.to.is_none(),
                "a udp listener needs a target; add `to: <cluster>`",
            );
            at_tls.reject_if(
                spec.tls.is_some(),
                "not supported over UDP; remove it, or use another protocol",
            );
            at.field("proxy_protocol").reject_if(
                spec.proxy_protocol.is_some(),
                "not supported over UDP; remove it",
            );
        }
        ListenerProtocol::TlsPassthrough => {
            at_tls.reject_if(
                spec.tls.is_some(),
                "a tls_passthrough listener does not terminate TLS; remove `tls`, or use \
                 `protocol: tcp`",
            );
            at.field("routes").reject_if(
                spec.to.is_none() && spec.routes.is_empty(),
                "the listener has no target; add `routes`, or `to: <cluster>` for all connections",
            );
            TlsRouteSpec::validate_all(&spec.routes, at.field("routes"));
        }
    }
}

/// Checks the fields that only an http listener may have.
fn validate_client_settings(spec: &ListenerSpec, at: Validator<'_>) {
    if spec.is_http() {
        at.field("idle_timeout").nonzero_time(spec.idle_timeout);
        at.field("head_timeout").nonzero_time(spec.head_timeout);
        at.field("stream_idle_timeout")
            .nonzero_time(spec.stream_idle_timeout);
        spec.http2.validate(at.field("http2"));
        if let Some(keepalive) = &spec.connection_keepalive {
            keepalive.validate(at.field("connection_keepalive"));
        }
        return;
    }
    for (field, is_set) in [
        ("head_timeout", spec.head_timeout.is_some()),
        ("stream_idle_timeout", spec.stream_idle_timeout.is_some()),
        ("request_timeout", spec.request_timeout.is_some()),
        ("connection_keepalive", spec.connection_keepalive.is_some()),
    ] {
        at.field(field).reject_if(
            is_set,
            "applies only to http listeners; remove it, or use `idle_timeout`",
        );
    }
    for (field, is_set) in [
        ("trusted_proxies", spec.trusted_proxies.is_some()),
        (
            "untrusted_forwarded_headers",
            spec.untrusted_forwarded_headers.is_some(),
        ),
        ("sni_domains", !spec.sni_domains.is_empty()),
        ("trusted_hops", spec.trusted_hops.is_some()),
        ("escaped_slashes", spec.escaped_slashes.is_some()),
        ("http2", spec.http2 != Default::default()),
        ("error_pages", !spec.error_pages.is_empty()),
        ("lenient_urls", spec.lenient_urls.is_some()),
    ] {
        at.field(field)
            .reject_if(is_set, "applies only to http listeners; remove it");
    }
}

/// Checks that a udp listener can send to `cluster`.
pub(super) fn check_udp_cluster(cluster: &Resource) -> Option<String> {
    let Spec::Cluster(spec) = &cluster.spec else {
        return None;
    };
    let feature = if spec.tls.is_some() {
        "`tls`"
    } else if spec.proxy_protocol.is_some() {
        "`proxy_protocol`"
    } else if spec.has_unix_socket() {
        "Unix sockets"
    } else {
        return None;
    };
    let id = cluster.id();
    Some(format!(
        "{id} has {feature}, which a udp listener cannot use; use another cluster"
    ))
}

/// Checks a listener against another one on the same port.
pub(super) fn check_bind_conflict(spec: &ListenerSpec, other: &Resource) -> Option<String> {
    let Spec::Listener(theirs) = &other.spec else {
        return None;
    };
    let is_udp = |spec: &ListenerSpec| spec.protocol == ListenerProtocol::Udp;
    let is_same_transport = is_udp(spec) == is_udp(theirs);
    if !is_same_transport && (spec.http3 || theirs.http3) && spec.bind.conflicts(&theirs.bind) {
        return Some(format!(
            "UDP port {} is taken by {}, and `http3` cannot share it with a udp listener; use \
             another port",
            spec.bind.port,
            other.id()
        ));
    }
    (is_same_transport && spec.bind.conflicts(&theirs.bind)).then(|| {
        format!(
            "`{}` is taken by {} (`{}`); use another port, or give them disjoint `nodes`",
            spec.bind,
            other.id(),
            theirs.bind
        )
    })
}
