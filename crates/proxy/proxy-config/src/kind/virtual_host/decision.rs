//! The steps of a request's decision that belong to its virtual host, and their result.
//!
//! `crate::decision` runs the listener's steps first. `expect` starts here, because it knows no
//! listener.

use std::sync::Arc;

use crate::kind::filter::FilterConfig;
use crate::kind::split::Split;
use crate::kind::virtual_host::action::{Action, FilesAction};
use crate::kind::virtual_host::route::Route;
use crate::kind::virtual_host::router::{RouteMatch, Router, VirtualHost};
use crate::matching::RequestView;
use crate::policy::direct_response::DirectResponse;
use crate::policy::files::Maintenance;
use crate::policy::redirect::Redirect;
use crate::value::path::PathError;

/// What a caller knows about a request besides its [`RequestView`]. Each default stands for a fact
/// that is unknown, and an unknown fact rejects no request.
pub trait Facts<'r> {
    /// The length of the body; zero if there is none.
    fn body_length(&self) -> Option<u64> {
        None
    }

    /// The protocols in `Upgrade`, if `Connection` asks for an upgrade.
    fn upgrade_offers(&self) -> Option<impl Iterator<Item = &'r str>> {
        None::<std::iter::Empty<_>>
    }

    /// Whether the client uses HTTP/2 or HTTP/3.
    fn is_multiplexed(&self) -> bool {
        false
    }

    /// The normalized name and the port of the view's host, which saves parsing it again.
    fn split_host(&self) -> Option<(&str, Option<u16>)> {
        None
    }

    /// `false` saves searching the path for `%2F` and `%5C`.
    fn may_have_escaped_slash(&self) -> bool {
        true
    }

    /// Whether the listener's filters are known. If not, a CORS preflight takes the route that it
    /// matches.
    fn knows_listener(&self) -> bool {
        true
    }

    /// The first route that matches. A caller replaces this if the view lacks what a route reads.
    #[inline(always)]
    fn match_route<'c>(
        &mut self,
        host: &'c VirtualHost,
        listener: &[Arc<FilterConfig>],
        request: &RequestView<'_>,
    ) -> Option<&'c Arc<Route>> {
        host.route_with_filters(listener, request)
    }
}

/// Nothing is known besides the view.
impl Facts<'_> for () {}

/// What happens to a request that has a route. The fields apply in order, and the request filters
/// run between `admission` and `handler`.
#[derive(Debug, Clone, Copy)]
pub struct Decision<'c, 'r> {
    /// The route.
    pub matched: RouteMatch<'c>,
    /// The response if its file exists, which only the node's disk can show.
    pub maintenance: Option<&'c Maintenance>,
    /// The upgrade that the request is admitted with, if any.
    pub admission: Result<Option<Upgrade<'r>>, Rejection>,
    /// What serves the request if no filter replies.
    pub handler: Handler<'c>,
}

/// The part of a route's action that serves a request.
#[derive(Debug, Clone, Copy)]
pub enum Handler<'c> {
    /// One of these clusters.
    Forward(&'c Split),
    /// A file, or else the action's upstream.
    Files(&'c FilesAction),
    /// A direct response.
    Respond(&'c DirectResponse),
    /// A redirect.
    Redirect(&'c Redirect),
    /// Nothing, so the request gets [`Rejection::NoRoute`].
    NotFound,
}

/// What a connection or stream is upgraded to.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Upgrade<'a> {
    /// The protocol with this upgrade token, such as `websocket`.
    Protocol(&'a str),
    /// A TCP tunnel to an endpoint, requested with CONNECT.
    Connect,
}

/// Why the config rejects a request before any filter runs.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Rejection {
    /// The virtual host does not accept the path.
    InvalidPath(PathError),
    /// Decoding the path of a service call could change its route, or a filter's result.
    AmbiguousCall,
    /// Another spelling of the path, in upper or lower case, has a further access check.
    AmbiguousCase,
    /// The Service that the client dialled no longer serves HTTP on that port.
    UnknownPort,
    /// A client of the edge has sent a host under `.skein`.
    ServiceHost,
    /// The host does not belong to the server name of the TLS connection.
    Misdirected,
    /// No virtual host or route matches.
    NoRoute,
    /// The route does not allow CONNECT.
    ConnectDisabled,
    /// The route does not allow an upgrade to that protocol.
    UpgradeDisabled,
    /// The request body exceeds the route's limit.
    BodyTooLarge,
}

impl Rejection {
    /// The status of the local reply.
    pub fn status(self) -> u16 {
        match self {
            Self::InvalidPath(_) | Self::AmbiguousCall | Self::AmbiguousCase => 400,
            Self::UpgradeDisabled => 403,
            Self::UnknownPort | Self::ServiceHost | Self::NoRoute => 404,
            Self::ConnectDisabled => 405,
            Self::BodyTooLarge => 413,
            Self::Misdirected => 421,
        }
    }

    /// The text of the local reply.
    pub fn details(self) -> &'static str {
        match self {
            Self::InvalidPath(error) => error.reply_body(),
            Self::AmbiguousCall => {
                "the path has an escaped slash that could evade a route or filter of the Service"
            }
            Self::AmbiguousCase => "the path differs only in case from one that is protected",
            Self::UnknownPort => "the Service does not have this port (see skein services)",
            Self::ServiceHost => "hosts under .skein are served only to services",
            Self::Misdirected => {
                "this host needs a connection with its own server name (see sni_domains)"
            }
            Self::NoRoute => "no route matches",
            Self::ConnectDisabled => "CONNECT is not enabled on this route (see upgrades)",
            Self::UpgradeDisabled => "this upgrade is not enabled on this route (see upgrades)",
            Self::BodyTooLarge => "the request body is too large (see max_request_body)",
        }
    }
}

/// Decides a request for `host`, on a listener with these filters.
#[inline(always)]
pub(crate) fn decide_in<'c: 'r, 'r>(
    host: &'c Arc<VirtualHost>,
    listener: &[Arc<FilterConfig>],
    request: &RequestView<'_>,
    mut facts: impl Facts<'r>,
) -> Result<Decision<'c, 'r>, Rejection> {
    let matched = find_route(host, listener, request, &mut facts).ok_or(Rejection::NoRoute)?;
    let route = matched.route;
    let admission = admit(route, request.method, &facts);
    let handler = match &route.action {
        _ if matched.is_filters_only => Handler::NotFound,
        Action::Forward(split) if route.add_slash.is_some() && matches!(admission, Ok(None)) => {
            let redirect = slash_redirect(host, listener, route, request, &mut facts);
            redirect.map_or(Handler::Forward(split), Handler::Redirect)
        }
        Action::Forward(split) => Handler::Forward(split),
        Action::Respond(response) => Handler::Respond(response),
        Action::Redirect(redirect) => Handler::Redirect(redirect),
        Action::Files(action) if matches!(admission, Ok(Some(_))) && !action.files.is_listed => {
            (action.to.as_ref()).map_or(Handler::NotFound, Handler::Forward)
        }
        Action::Files(action) => Handler::Files(action),
    };
    Ok(Decision {
        matched,
        maintenance: route.maintenance.as_deref(),
        admission,
        handler,
    })
}

/// The redirect that adds a final slash, unless another route takes that path, and might remove it.
#[inline(never)]
fn slash_redirect<'c, 'r>(
    host: &VirtualHost,
    listener: &[Arc<FilterConfig>],
    route: &'c Arc<Route>,
    request: &RequestView<'_>,
    facts: &mut impl Facts<'r>,
) -> Option<&'c Redirect> {
    let add_slash = route.add_slash.as_ref()?;
    let path = add_slash.target(request.method, request.path)?;
    let next = facts.match_route(host, listener, &RequestView { path, ..*request })?;
    Arc::ptr_eq(next, route).then_some(&add_slash.redirect)
}

impl Router {
    /// The matching route on a listener with these filters, without admission checks.
    pub fn route(
        &self,
        listener: &[Arc<FilterConfig>],
        request: &RequestView<'_>,
    ) -> Option<RouteMatch<'_>> {
        find_route(self.virtual_host(request.host)?, listener, request, &mut ())
    }
}

/// The route of a request. A CORS preflight may take that of the request that it announces.
#[inline(always)]
pub(crate) fn find_route<'c, 'r>(
    host: &'c Arc<VirtualHost>,
    listener: &[Arc<FilterConfig>],
    request: &RequestView<'_>,
    facts: &mut impl Facts<'r>,
) -> Option<RouteMatch<'c>> {
    let preflight = host.preflight_route(listener, request);
    let preflight = preflight.filter(|_| facts.knows_listener());
    Some(RouteMatch {
        route: preflight.or_else(|| facts.match_route(host, listener, request))?,
        virtual_host: host,
        is_filters_only: preflight.is_some(),
    })
}

#[inline(always)]
fn admit<'r>(
    route: &'r Route,
    method: &str,
    facts: &impl Facts<'r>,
) -> Result<Option<Upgrade<'r>>, Rejection> {
    let upgrade = match facts.upgrade_offers() {
        _ if method == "CONNECT" && !route.upgrades.connect() => {
            return Err(Rejection::ConnectDisabled);
        }
        _ if method == "CONNECT" => Some(Upgrade::Connect),
        Some(offers) if method != "HEAD" => negotiate(route, offers, facts.is_multiplexed())?,
        _ => None,
    };
    if let Some(max) = route.limits.enforced_body()
        && facts.body_length().is_some_and(|length| length > max)
    {
        return Err(Rejection::BodyTooLarge);
    }
    // A client could use a built-in upgrade to send its body past the route's buffer.
    let evades_buffer = || {
        route.upgrades.is_built_in()
            && route.limits.buffering.request > 0
            && !facts.is_multiplexed()
            && facts.body_length() != Some(0)
    };
    Ok(upgrade.filter(|_| !evades_buffer()))
}

/// The first of `offers` that the route allows. `None` means that the request is served as an
/// ordinary one.
fn negotiate<'r>(
    route: &'r Route,
    offers: impl Iterator<Item = &'r str>,
    is_multiplexed: bool,
) -> Result<Option<Upgrade<'r>>, Rejection> {
    let mut is_websocket = false;
    for offer in offers {
        if let Some(name) = route.upgrades.protocol(offer) {
            return Ok(Some(Upgrade::Protocol(name)));
        }
        is_websocket |= offer.eq_ignore_ascii_case("websocket");
    }
    // An HTTP/1.1 upgrade can be ignored. In HTTP/2, any 2xx response would accept it.
    let forwards = route.action.split().is_some();
    let responds_2xx =
        route.action.status().is_some_and(|status| status < 300) || route.action.files().is_some();
    if (forwards && (is_multiplexed || is_websocket)) || (is_multiplexed && responds_2xx) {
        return Err(Rejection::UpgradeDisabled);
    }
    Ok(None)
}
