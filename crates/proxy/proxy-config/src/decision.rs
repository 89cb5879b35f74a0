//! Decides a request: the steps from its parsed head to its action, as one pure function.
//!
//! The proxy executes the result, `explain` prints it, the replay compares it, and `expect` asserts
//! the virtual host's part of it. To add a step, add a [`Rejection`] and its check: here if it
//! reads the listener, and otherwise in `kind/virtual_host/decision.rs`.

use std::sync::Arc;

use crate::kind::filter::{FilterConfig, FilterKind};
use crate::kind::listener::clients::ClientSettings;
pub use crate::kind::virtual_host::decision::{Decision, Facts, Handler, Rejection, Upgrade};
use crate::kind::virtual_host::decision::{decide_in, find_route};
use crate::kind::virtual_host::route::Route;
use crate::kind::virtual_host::router::{Router, VirtualHost};
use crate::matching::RequestView;
use crate::matching::parts::origin_form;
use crate::pipeline::compile::CompiledConfig;
use crate::value::path::{EscapedSlashes, RequestPath};

/// Where a request arrives: at an HTTP listener, or at the routes of service calls.
#[derive(Debug, Clone, Copy)]
pub struct Ingress<'c, 'a> {
    /// The node's config.
    pub config: &'a CompiledConfig,
    /// The virtual hosts.
    pub router: &'c Router,
    /// The listener's filters.
    pub filters: &'a [Arc<FilterConfig>],
    /// The listener's settings.
    pub clients: &'a ClientSettings,
    /// The request's connection.
    pub downstream: Downstream<'a>,
}

/// The connection that a request arrives on.
#[derive(Debug, Clone, Copy)]
pub enum Downstream<'a> {
    /// To the edge, without TLS.
    Plain,
    /// To the edge, with TLS.
    Tls {
        /// The client's SNI.
        server_name: Option<&'a str>,
    },
    /// From a local caller of services.
    Service {
        /// The port that it has dialled no longer serves HTTP.
        is_port_gone: bool,
    },
}

/// Decides what happens to a request.
///
/// # Errors
/// The request is rejected before it has a route, so no filter sees it.
#[inline(always)]
pub fn decide<'c: 'r, 'r>(
    ingress: Ingress<'c, '_>,
    request: &RequestView<'_>,
    mut facts: impl Facts<'r>,
) -> Result<Decision<'c, 'r>, Rejection> {
    let Ingress {
        config,
        router,
        filters,
        clients,
        downstream,
    } = ingress;
    let host = match facts.split_host() {
        Some((name, port)) => router.find_host(name, port),
        None => router.virtual_host(request.host),
    };
    if let Some(host) = host.filter(|_| facts.may_have_escaped_slash()) {
        let setting = clients.escaped_slashes_of(host, &config.defaults);
        VirtualHost::check_escaped_slashes(setting, filters, request, |reading| {
            facts.match_route(host, filters, reading)
        })
        .map_err(Rejection::InvalidPath)?;
    }
    if clients.is_transparent()
        && request.path.contains('%')
        && is_ambiguous_call(ingress, host, request, &mut facts)
    {
        return Err(Rejection::AmbiguousCall);
    }
    match downstream {
        Downstream::Service { is_port_gone: true } => return Err(Rejection::UnknownPort),
        Downstream::Service { .. } => {}
        _ if config.refuses_at_edge(request.host) => return Err(Rejection::ServiceHost),
        Downstream::Plain => {}
        Downstream::Tls { server_name } => {
            let domains = clients.sni_domains.as_deref();
            if domains.is_some_and(|it| it.is_misdirected(server_name, request.host)) {
                return Err(Rejection::Misdirected);
            }
        }
    }
    let host = host.ok_or(Rejection::NoRoute)?;
    let decision = decide_in(host, filters, request, facts)?;
    if host.evades_by_case(decision.matched.route, filters, request) {
        return Err(Rejection::AmbiguousCase);
    }
    Ok(decision)
}

/// An Authorization judges both meanings of a service call's path. Routes and filters see only the
/// escaped one, although the instance may decode it.
#[inline(never)]
fn is_ambiguous_call<'r>(
    ingress: Ingress<'_, '_>,
    host: Option<&Arc<VirtualHost>>,
    request: &RequestView<'_>,
    facts: &mut impl Facts<'r>,
) -> bool {
    let rules = ingress.clients.url_rules(&ingress.config.defaults);
    let rules = rules.with_escaped_slashes(Some(EscapedSlashes::Decode));
    let target = origin_form(request.headers.target().unwrap_or(request.path));
    let sent = target.split('?').next().unwrap_or_default();
    let Ok(decoded) = RequestPath::new(sent, rules) else {
        return true;
    };
    if decoded.normalized == request.path {
        return false;
    }
    let [taken, meant] = [request.path, &*decoded.normalized].map(|path| {
        let reading = RequestView { path, ..*request };
        Some(find_route(host?, ingress.filters, &reading, facts)?.route)
    });
    match (taken, meant) {
        (None, _) => false,
        (Some(taken), _) if judges_paths(taken) => true,
        (Some(taken), Some(meant)) => {
            !Arc::ptr_eq(taken, meant)
                && (!meant.filters.is_empty() || meant.action.split().is_none())
        }
        (Some(_), None) => true,
    }
}

fn judges_paths(route: &Route) -> bool {
    let mut filters = route.filters.chain(&[]);
    filters.any(|it| matches!(it.kind, FilterKind::Authorize(_) | FilterKind::ExtAuthz(_)))
}
