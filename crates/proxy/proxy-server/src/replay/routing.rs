//! Decides a sampled request, and predicts its filters and files, up to the choice of a cluster.

use std::sync::Arc;

use http::{Method, Version};
use mesh_report::report::Outcome;
use proxy_config::compiled::{
    Action, Candidate, ClientSettings, Files, FilesAction, HttpListener, Protocol, RequestUrl,
    Route, Router, Via,
};
use proxy_config::decision::{Downstream, Facts, Handler, Ingress, Rejection, decide};
use proxy_config::filter::FilterConfig;
use proxy_config::{Domain, PathCondition, RequestView, VirtualHost, split_host};
use proxy_inspect::explain::ExplainRequest;

use super::filters;
use super::request::{ReplayedRequest, rebuild_head};
use super::trace::{Certificate, End, Failure, Landing, Scope, Trace, UndecidedRoute};
use crate::files::aliases::{self, RoutedRequest};
use crate::files::error::FileError;
use crate::files::name::{FileName, Probe};
use crate::files::roots::needs_slash;
use crate::http::reply::ReplyReason;
use crate::http::request::forwarded::X_FORWARDED_PROTO;
use crate::http::request::target::Target;
use crate::http::request::trusted_headers::TrustedHeaders;
use crate::protocol::hop_by_hop::upgrade_offers;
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

impl<'a: 'b, 'b> Routes<'a, 'b> {
    fn ingress(self, trace: &Trace<'a>) -> Ingress<'a, 'b> {
        Ingress {
            config: trace.config,
            router: self.router,
            filters: self.filters,
            clients: self.clients,
            downstream: match trace.shape.tls {
                _ if self.service_host.is_some() => Downstream::Service {
                    is_port_gone: false,
                },
                Some(_) => Downstream::Tls {
                    server_name: trace.shape.server_name(),
                },
                None => Downstream::Plain,
            },
        }
    }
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
    let policy = routes.clients.forwarding(defaults);
    let head = rebuild_head(shape, sampled, policy, routes.clients.is_transparent());
    let rules = routes.clients.url_rules(defaults);
    let target = Target::parse_for_host(&head, rules, shape.tls.is_some(), |name| {
        let host = (routes.router).virtual_host(routes.service_host.unwrap_or(name))?;
        routes.clients.escaped_slashes_of(host, defaults)
    });
    let target = target.map_err(|error| Failure::status(400, &error.to_string()))?;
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
    trace.lacks_forwarded_headers = request.view.client.is_none();
    let ingress = routes.ingress(trace);
    let facts = SampledFacts {
        request: &request,
        trace: &mut *trace,
    };
    let decision = decide(ingress, &request.view, facts).map_err(failure)?;
    let route = decision.matched.route;
    trace.route = Some(route);
    if let Some(page) = decision.maintenance
        && let Ok(file) = trace.node.file(&page.file, FileName::NONE)
    {
        return match page.status(request.view.method, Some(file.size)) {
            status @ 400.. => Err(Failure::status(status, "maintenance page").deliberate()),
            status => Ok(End::Respond(status)),
        };
    }
    decision.admission.map_err(failure)?;
    if let Some(reply) = filters::pass(trace, route.filters.chain(routes.filters), Some(&request))?
    {
        return Ok(reply);
    }
    let scheme = headers.first_scheme();
    let limit = route.limits.enforced_body().unwrap_or(u64::MAX);
    let routed = RoutedRequest {
        router: routes.router,
        listener_filters: routes.filters,
        route,
        view: request.view,
    };
    match act(trace, &routed, decision.handler, &request, &target, scheme)? {
        // A body without a length is counted as it is forwarded.
        End::Forward(_) if sampled.received_bytes > limit => Err(failure(Rejection::BodyTooLarge)),
        end => Ok(end),
    }
}

fn failure(rejection: Rejection) -> Failure {
    let details = match rejection {
        Rejection::NoRoute => "",
        _ => rejection.details(),
    };
    Failure::status(rejection.status(), details)
}

/// What the sample shows of a request. Routes that it cannot decide are entered in the trace.
struct SampledFacts<'r, 't, 'a> {
    request: &'r ReplayedRequest<'r>,
    trace: &'t mut Trace<'a>,
}

impl<'r> Facts<'r> for SampledFacts<'r, '_, '_> {
    fn body_length(&self) -> Option<u64> {
        let sampled = self.request.sampled;
        // A body that was read, although none was declared, has no length.
        (sampled.received_bytes <= sampled.body_bytes).then_some(sampled.body_bytes)
    }

    fn upgrade_offers(&self) -> Option<impl Iterator<Item = &'r str>> {
        upgrade_offers(self.request.headers, self.request.sampled.version)
    }

    fn is_multiplexed(&self) -> bool {
        self.request.sampled.version >= Version::HTTP_2
    }

    /// The router decides, unless a route reads something that the rebuilt head lacks.
    fn match_route<'c>(
        &mut self,
        host: &'c VirtualHost,
        listener: &[Arc<FilterConfig>],
        view: &RequestView<'_>,
    ) -> Option<&'c Arc<Route>> {
        let request = ReplayedRequest {
            view: *view,
            ..*self.request
        };
        let found = host.route_with_filters(listener, view);
        let found = found.map_or(usize::MAX, |route| route.index);
        for (index, (conditions, route)) in host.routes().enumerate() {
            let result = match index <= found && request.is_complete_for(conditions) {
                true => Ok(index == found),
                false => request.matches(conditions),
            };
            match result {
                Ok(true) => {
                    self.trace.names_path = names(&conditions.path, view.path);
                    return Some(route);
                }
                Ok(false) => {}
                Err(input) => {
                    let identity = format!("{conditions:#} {}", route.action);
                    let undecided = UndecidedRoute { input, identity };
                    // A path with an escaped slash is matched in each of its readings.
                    if !self.trace.undecided_routes.contains(&undecided) {
                        self.trace.undecided_routes.push(undecided);
                    }
                }
            }
        }
        None
    }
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
    routed: &RoutedRequest<'_>,
    handler: Handler<'_>,
    request: &ReplayedRequest<'_>,
    target: &Target<'_>,
    scheme: &str,
) -> Result<End<'a>, Failure> {
    let route = routed.route;
    let invalid = |_| Failure::status(500, ReplyReason::InvalidRewrite.details());
    match handler {
        Handler::NotFound => Err(failure(Rejection::NoRoute)),
        Handler::Forward(split) => {
            trace.upstream_path = route
                .rewrite
                .path
                .apply(&target.path)
                .map_err(invalid)?
                .into();
            Ok(End::Forward(split.clone()))
        }
        Handler::Files(action) => {
            let (path, rewrite) = (&target.path, &route.rewrite.path);
            trace.upstream_path = rewrite.apply(path).map_err(invalid)?.into();
            Ok(match find_file(trace, action, routed, request)? {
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
        Handler::Respond(response) => match response.status {
            status @ 400.. => Err(Failure::status(status, "direct response").deliberate()),
            status @ (300..=303 | 307 | 308) => {
                let mut headers = response.headers.iter();
                let location = headers.find(|(name, _)| name.eq_ignore_ascii_case("location"));
                let location = location.map(|(_, url)| url.to_string()).unwrap_or_default();
                Ok(End::Redirect { status, location })
            }
            status => Ok(End::Respond(status)),
        },
        Handler::Redirect(redirect) => {
            let url = RequestUrl {
                scheme,
                host: target.host,
                path: &target.path,
                query: "",
            };
            Ok(End::Redirect {
                status: redirect.status_for(request.view.method),
                location: redirect.location(&url).map_err(invalid)?,
            })
        }
    }
}

fn find_file<'a>(
    trace: &Trace<'a>,
    action: &FilesAction,
    routed: &RoutedRequest<'_>,
    request: &ReplayedRequest<'_>,
) -> Result<End<'a>, Failure> {
    let (files, sampled) = (action.files.clone(), request.sampled);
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
        (Ok(file), _) => check_aliases(&files, &files.candidates[file.candidate], routed, request)?,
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

/// How a file is served. `None` if that depends on something that the sample lacks.
fn check_aliases(
    files: &Files,
    candidate: &Candidate,
    routed: &RoutedRequest<'_>,
    request: &ReplayedRequest<'_>,
) -> Result<Option<Via>, Failure> {
    let (route, view) = (routed.route, routed.view);
    if needs_slash(candidate.via, view.path, &route.rewrite.path)
        || !aliases::is_protected(routed, files, candidate)
    {
        return Ok(Some(candidate.via));
    }
    let routes = routed.router.virtual_host(view.host).into_iter();
    let mut earlier = routes.flat_map(|it| it.routes()).take(route.index);
    if earlier.any(|(conditions, _)| !request.is_complete_for(conditions)) {
        return Ok(None);
    }
    let error = FileError::Protected;
    Err(Failure::status(error.status().as_u16(), &error.to_string()))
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
