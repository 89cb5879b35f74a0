//! Which route takes a request, and what it makes of it: an answer, or what the upstream is asked.
//!
//! Owns where the parts of another URL come from. Never sends anything.

use std::sync::Arc;

use http::{HeaderMap, HeaderName};
use proxy_config::compiled::{
    Action, HostChange, HttpListener, RequestUrl, Rewrite, RewriteError, Route, Split,
};
use proxy_config::{RequestPath, RequestView};

use super::reply::direct::Own;
use super::reply::reason::ReplyReason;
use super::request::deadlines::Job;
use super::request::target::Target;
use super::request::trusted_headers::TrustedHeaders;
use crate::cluster::Endpoint;
use crate::protocol::http1::RequestHead;

/// The route that takes a request.
pub(crate) fn route<'a>(
    http: &'a HttpListener,
    head: &RequestHead,
    target: &Target<'_>,
    believed: TrustedHeaders<'_>,
) -> Option<&'a Arc<Route>> {
    let found = http.router.route(&RequestView {
        host: target.host,
        path: &target.path.normalized,
        query: target.query.strip_prefix('?').unwrap_or_default(),
        method: head.method.as_str(),
        headers: &believed,
    });
    found.map(|found| found.route)
}

/// Where a request goes.
#[derive(Debug)]
pub(crate) enum Way<'a> {
    /// To one of these clusters.
    Forward(&'a Split),
    /// Nowhere: this is the answer.
    Own(Own<'a>),
    /// Nowhere: the route cannot do what it shall.
    Fault(ReplyReason),
}

impl<'a> Way<'a> {
    pub(crate) fn of(route: &'a Route, believed: TrustedHeaders<'_>, target: &Target<'_>) -> Self {
        match &route.action {
            Action::Forward(split) => Self::Forward(split),
            Action::Redirect(redirect) => match redirect.location(&asked(believed, target)) {
                Ok(location) => Self::Own(Own::Redirect {
                    status: redirect.status,
                    location,
                }),
                Err(_) => Self::Fault(ReplyReason::Rewrite),
            },
            Action::Respond(respond) => Self::Own(Own::Respond(respond)),
        }
    }
}

/// Whom the request is for as the upstream is told.
pub(crate) fn rewritten<'a>(
    target: &'a Target<'a>,
    rewrite: &'a Rewrite,
    headers: &'a HeaderMap,
) -> Result<Target<'a>, RewriteError> {
    let header = |name: &HeaderName| {
        let mut values = headers.get_all(name).iter();
        let only = values.next().filter(|_| values.next().is_none());
        only.and_then(|value| value.to_str().ok())
    };
    Ok(Target {
        host: rewrite.host.apply(target.host, header),
        path: RequestPath::from_normalized(rewrite.path.apply(&target.path)?),
        query: target.query,
    })
}

/// The host that an endpoint is told: it may be its own name.
pub(crate) fn told_host<'a>(job: &'a Job<'_>, endpoint: &'a Endpoint) -> &'a str {
    own_host(job, endpoint).unwrap_or(job.additions.target.host)
}

/// The endpoint's own name, if that is the host that it is told.
pub(crate) fn own_host<'a>(job: &Job<'_>, endpoint: &'a Endpoint) -> Option<&'a str> {
    match job.edits.route.rewrite.host {
        HostChange::FromEndpoint => endpoint.hostname.as_deref(),
        _ => None,
    }
}

/// The URL that the client asked for.
fn asked<'a>(believed: TrustedHeaders<'_>, target: &'a Target<'a>) -> RequestUrl<'a> {
    RequestUrl {
        scheme: believed.first_scheme(),
        host: target.host,
        path: &target.path,
        query: target.query.strip_prefix('?').unwrap_or_default(),
    }
}
