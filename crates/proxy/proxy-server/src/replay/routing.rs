//! Takes a sampled request through the steps of `http::pipeline`, up to the choice of a cluster.

use std::sync::Arc;

use http::Method;
use mesh_report::report::Outcome;
use proxy_config::compiled::{
    Action, ClientSettings, FilesAction, HttpListener, Protocol, RequestUrl, Route, Router, Via,
};
use proxy_config::filter::FilterConfig;
use proxy_config::{Domain, PathCondition, RequestView, split_host};
use proxy_inspect::explain::ExplainRequest;

use super::filters;
use super::request::{ReplayedRequest, rebuild_head};
use super::trace::{Certificate, End, Failure, Landing, Scope, Trace, UndecidedRoute};
use crate::files::error::FileError;
use crate::files::name::{FileName, Probe};
use crate::files::roots::needs_slash;
use crate::http::forward::upgrade;
use crate::http::reply::ReplyReason;
use crate::http::request::forwarded::X_FORWARDED_PROTO;
use crate::http::request::target::Target;
use crate::http::request::trusted_headers::TrustedHeaders;
use crate::sample::shape::{Request, Tls};

/// Browsers give up after this many redirects.
const REDIRECTS_MAX: usize = 20;

/// The routes of an HTTP listener, or of service calls.
#[derive(Clone, Copy)]
pub(super) struct Routes<'a, 'b> {
    pub(super) router: &'a Router,
    pub(super) filters: &'a [Arc<FilterConfig>],
    pub(super) clients: &'b ClientSettings,
    /// The host that is routed by instead of the request's own.
    pub(super) service_host: Option<&'b str>,
}

impl<'a> From<&'a HttpListener> for Routes<'a, 'a> {
    fn from(listener: &'a HttpListener) -> Self {
        Self {
            router: &listener.router,
            filters: &listener.filters,
            clients: &listener.clients,
            service_host: None,
        }
    }
}

pub(super) fn serve<'a>(
    trace: &mut Trace<'a>,
    routes: Routes<'a, '_>,
    request: &Request,
) -> Result<End<'a>, Failure> {
    let end = serve_once(trace, routes, request)?;
    if matches!(end, End::Redirect { .. }) {
        trace.landing = follow(trace, routes, request);
    }
    match trace.landing {
        Some(Landing::Loop) => Err(Failure::new(
            Outcome::Redirect,
            Scope::Request,
            "redirect loop",
        )),
        _ => Ok(end),
    }
}

fn serve_once<'a>(
    trace: &mut Trace<'a>,
    routes: Routes<'a, '_>,
    sampled: &Request,
) -> Result<End<'a>, Failure> {
    let (shape, defaults) = (trace.shape, &trace.config.defaults);
    if sampled.head_bytes > routes.clients.head_size(defaults).bytes {
        return Err(Failure::status(431, "the head exceeds max_head_size"));
    }
    let policy = routes.clients.forwarding(defaults, trace.config.edition());
    let head = rebuild_head(shape, sampled, policy, routes.clients.is_transparent());
    let (rules, mut host) = (routes.clients.url_rules(defaults), None);
    let slashes_of = |host| routes.clients.escaped_slashes_of(host, defaults);
    let target = Target::parse_for_host(&head, rules, shape.tls.is_some(), |name| {
        host = (routes.router).virtual_host(routes.service_host.unwrap_or(name));
        slashes_of(host?)
    });
    let target = target.map_err(|error| Failure::status(400, &error.to_string()))?;
    if routes.service_host.is_none() && trace.config.refuses_at_edge(target.host) {
        return Err(Failure::status(404, ReplyReason::ServiceHost.details()));
    }
    let sni_domains = routes
        .clients
        .sni_domains
        .as_ref()
        .filter(|_| shape.tls.is_some());
    if sni_domains.is_some_and(|it| it.is_misdirected(shape.server_name(), target.host)) {
        return Err(Failure::status(421, ReplyReason::Misdirected.details()));
    }
    let headers = TrustedHeaders::after_edits(target.host, &head.headers);
    let request = ReplayedRequest {
        sampled,
        headers: &head.headers,
        view: RequestView {
            host: routes.service_host.unwrap_or(target.host),
            path: &target.path.normalized,
            query: "",
            method: head.method.as_str(),
            headers: &headers,
            client: head.origin.client,
        },
        removes_forwarded_headers: policy.removes_untrusted && !policy.trusts(shape.ends.peer),
    };
    if let Some(host) = host {
        host.check_escaped_slashes(slashes_of(host), routes.filters, &request.view)
            .map_err(|error| Failure::status(400, error.reply_body()))?;
    }
    trace.lacks_forwarded_headers = request.view.client.is_none();
    trace.route = find_route(trace, routes, &request);
    let route = trace.route.ok_or_else(|| Failure::status(404, ""))?;
    if let Some(end) = maintenance(trace, route, &sampled.method) {
        return end;
    }

    upgrade::negotiate(&head, route).map_err(|reason| match reason {
        ReplyReason::ConnectDisabled => Failure::status(405, reason.details()),
        _ => Failure::status(403, reason.details()),
    })?;
    let body_max = route.limits.enforced_body();
    if let Some(max) = body_max.filter(|max| sampled.body_bytes.max(sampled.received_bytes) > *max)
    {
        return Err(Failure {
            is_new: sampled.body_bytes <= max,
            ..Failure::status(413, ReplyReason::BodyTooLarge.details())
        });
    }
    match filters::pass(trace, route.filters.chain(routes.filters), Some(&request))? {
        Some(reply) => Ok(reply),
        None => act(trace, route, sampled, &target, headers.first_scheme()),
    }
}

/// The outcome while the route's maintenance page exists on this node.
fn maintenance<'a>(
    trace: &Trace<'a>,
    route: &Route,
    method: &Method,
) -> Option<Result<End<'a>, Failure>> {
    let page = route.maintenance.as_ref()?;
    trace.node.file(&page.file, FileName::NONE).ok()?;
    let is_read = matches!(*method, Method::GET | Method::HEAD);
    Some(match page.is_success && is_read {
        true => Ok(End::Respond(200)),
        false => Err(Failure::status(503, "maintenance page")),
    })
}

/// The router decides, unless a route reads something that the rebuilt head lacks.
fn find_route<'a>(
    trace: &mut Trace<'a>,
    routes: Routes<'a, '_>,
    request: &ReplayedRequest<'_>,
) -> Option<&'a Arc<Route>> {
    let host = routes.router.virtual_host(request.view.host)?;
    let found = routes
        .router
        .route_with_filters(routes.filters, &request.view);
    if let Some(preflight) = found.filter(|found| found.is_filters_only) {
        return Some(preflight.route);
    }
    let found = found.map_or(usize::MAX, |found| found.route.index);
    for (index, (conditions, route)) in host.routes().enumerate() {
        let result = match index <= found && request.is_complete_for(conditions) {
            true => Ok(index == found),
            false => request.matches(conditions),
        };
        match result {
            Ok(true) => {
                trace.names_path = names(&conditions.path, request.view.path);
                return Some(route);
            }
            Ok(false) => {}
            Err(input) => trace.undecided_routes.push(UndecidedRoute {
                input,
                identity: format!("{conditions:#} {}", route.action),
            }),
        }
    }
    None
}

fn names(condition: &PathCondition, path: &str) -> bool {
    match condition {
        PathCondition::Exact(_) => true,
        PathCondition::Prefix(it) => it.trim_end_matches('/') == path.trim_end_matches('/'),
        pattern => !pattern.matches("/"),
    }
}

fn act<'a>(
    trace: &mut Trace<'a>,
    route: &Route,
    sampled: &Request,
    target: &Target<'_>,
    scheme: &str,
) -> Result<End<'a>, Failure> {
    let invalid = |_| Failure::status(500, ReplyReason::InvalidRewrite.details());
    match &route.action {
        Action::Forward(split) => {
            trace.upstream_path = route
                .rewrite
                .path
                .apply(&target.path)
                .map_err(invalid)?
                .into();
            Ok(End::Forward(split.clone()))
        }
        Action::Files(action) => {
            let (path, rewrite) = (&target.path, &route.rewrite.path);
            trace.upstream_path = rewrite.apply(path).map_err(invalid)?.into();
            Ok(match find_file(trace, action, sampled)? {
                End::File { via: Some(via), .. } if needs_slash(via, &path.normalized, rewrite) => {
                    End::Redirect {
                        status: 301,
                        location: format!("{scheme}://{}{}/", target.host, path.normalized),
                    }
                }
                End::File {
                    via: Some(Via::Directory),
                    ..
                } => return Err(Failure::status(403, &FileError::Directory.to_string())),
                end => end,
            })
        }
        Action::Respond(response) => match response.status {
            status @ 400.. => Err(Failure::status(status, "direct response")),
            status @ (300..=303 | 307 | 308) => {
                let mut headers = response.headers.iter();
                let location = headers.find(|(name, _)| name.eq_ignore_ascii_case("location"));
                let location = location.map(|(_, url)| url.to_string()).unwrap_or_default();
                Ok(End::Redirect { status, location })
            }
            status => Ok(End::Respond(status)),
        },
        Action::Redirect(redirect) => {
            let url = RequestUrl {
                scheme,
                host: target.host,
                path: &target.path,
                query: "",
            };
            Ok(End::Redirect {
                status: redirect.status,
                location: redirect.location(&url).map_err(invalid)?,
            })
        }
    }
}

fn find_file<'a>(
    trace: &Trace<'a>,
    action: &FilesAction,
    sampled: &Request,
) -> Result<End<'a>, Failure> {
    let files = action.files.clone();
    let (method, path) = (&sampled.method, &trace.upstream_path);
    let name = Probe::new(&files, action.to.is_some(), method, path)
        .map_or(Ok(()), |it| {
            it.check(&trace.node.file(&files, it.name.clone()))
        })
        .and_then(|()| FileName::of_request(method, path));
    let via = match (
        name.and_then(|name| trace.node.file(&files, name)),
        &action.to,
    ) {
        (Ok(via), _) => Some(via),
        (Err(FileError::Directory), _) => Some(Via::Directory),
        (Err(error), Some(split)) if error.falls_back() => return Ok(End::Forward(split.clone())),
        (Err(FileError::NotFound), _) if sampled.is_path_cut => None,
        (Err(FileError::Timeout), _) => None,
        (Err(error), _) => {
            return Err(Failure::status(error.status().as_u16(), &error.to_string()));
        }
    };
    Ok(End::File { files, via })
}

/// Follows redirects as a client would. `None` if they leave this node, or cannot be followed.
fn follow<'a>(first: &Trace<'a>, mut routes: Routes<'a, 'a>, request: &Request) -> Option<Landing> {
    let (mut shape, mut request) = (first.shape.clone(), request.clone());
    let (mut listener, mut connects) = (first.listener, true);
    for _ in 0..REDIRECTS_MAX {
        let mut trace = Trace::new(&shape, first.config, first.node);
        (trace.listener, trace.verifier_today) = (listener, first.verifier_today);
        let end = serve_once(&mut trace, routes, &request).unwrap_or_else(End::Fail);
        if !trace.undecided_routes.is_empty() {
            return None;
        }
        let (status, mut location) = match end {
            End::Redirect { status, location } => (status, location),
            end => return landing(end, request, trace.upstream_path).filter(|_| connects),
        };
        request.redacted.is_redirected = true;
        request.redacted.is_query_stripped |= match &trace.route?.action {
            Action::Redirect(redirect) => redirect.strip_query,
            action => matches!(action, Action::Respond(_)),
        };
        if status == 303 || (status < 303 && request.method == Method::POST) {
            request.method = Method::GET;
        }
        // A load balancer in front may map ports and terminate TLS, so the client's view counts.
        let proto = request.header(X_FORWARDED_PROTO);
        let was_https = proto.map_or_else(|| shape.tls.is_some(), |it| it == "https");
        if location.starts_with('/') && !location.starts_with("//") {
            let scheme = if was_https { "https" } else { "http" };
            location = format!("{scheme}://{}{location}", request.host);
        }
        let url = ExplainRequest::get(&location).ok()?;
        let ((old_name, old_port), (name, port)) =
            (split_host(&request.host).ok()?, split_host(&url.host).ok()?);
        let is_other_port = (url.https, port) != (was_https, old_port);
        if is_other_port {
            let mut listeners = first.config.listeners.values();
            let (found, http) = listeners.find_map(|it| match &it.protocol {
                Protocol::Http(http) if Some(it.bind.port()) == url.port => Some((it, http)),
                _ => None,
            })?;
            (listener, routes) = (Some(&**found), http.into());
            connects &= found.tls.is_some() == url.https;
            request
                .headers
                .retain(|(name, _)| name != X_FORWARDED_PROTO);
            shape.tls = url.https.then(Tls::default);
        }
        // That `*` would serve another name does not show that the name leads here.
        let domains = routes.router.virtual_host(&url.host)?.domains();
        if name != old_name
            && (routes.service_host.is_some() || domains.iter().any(|it| it.domain == Domain::Any))
        {
            return None;
        }
        if let Some(tls) = &mut shape.tls {
            tls.server_name = Some(Box::from(&*name));
            if is_other_port || name != old_name {
                let found = first
                    .node
                    .certificate(listener?, Some(&*name), shape.ends.local.ip());
                connects &= matches!(found, Certificate::Valid { .. });
            }
        }
        request.path = url.path.split('?').next()?.to_owned();
        request.host = url.host;
    }
    Some(Landing::Loop)
}

fn landing(end: End<'_>, request: Request, upstream_path: String) -> Option<Landing> {
    Some(match end {
        End::Fail(failure) => Landing::Fail(failure.text),
        End::Forward(split) => Landing::Forward {
            split,
            host: request.host,
            path: request.path,
            upstream_path,
        },
        End::File { via: None, .. } => return None,
        end if end.is_fallback() => Landing::Fallback,
        _ => Landing::Local,
    })
}
