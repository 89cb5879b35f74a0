//! The `cors` filter: the server's side of the Fetch standard's CORS protocol.
//!
//! A preflight request gets a local reply. Any other request goes on, whatever its origin, and the
//! headers of its response tell the browser whether a script may read it.

#[cfg(test)]
mod tests;

use std::rc::Rc;
use std::sync::Arc;

use http::header::{
    ACCESS_CONTROL_ALLOW_CREDENTIALS, ACCESS_CONTROL_ALLOW_HEADERS, ACCESS_CONTROL_ALLOW_METHODS,
    ACCESS_CONTROL_EXPOSE_HEADERS, ACCESS_CONTROL_MAX_AGE, ACCESS_CONTROL_REQUEST_HEADERS,
    ACCESS_CONTROL_REQUEST_METHOD,
};
use http::{HeaderValue, Method, StatusCode};
use http_head::{HeaderList, Token, ValidValue, Value};
use proxy_config::filter::FilterId;
use proxy_config::filter::cors::{AllowList, Cors};

use crate::api::factory::{FilterFactory, StartError, WorkerContext};
use crate::api::filter::{Decision, Filter, Response};
use crate::api::metrics::{MetricSink, Results};
use crate::api::reply::{Flag, Reply};
use crate::api::request::Request;
use crate::headers::{add_vary, list_items};
use crate::node::NodeContext;

const REQUEST_PRIVATE_NETWORK: &str = "access-control-request-private-network";
const ALLOW_PRIVATE_NETWORK: &str = "access-control-allow-private-network";
const PREFLIGHT_VARY: &str = "Origin, Access-Control-Request-Method, \
                              Access-Control-Request-Headers, \
                              Access-Control-Request-Private-Network";

pub(crate) fn start(
    _id: &Arc<FilterId>,
    settings: &Arc<Cors>,
    node: &NodeContext,
) -> Result<Arc<dyn FilterFactory>, StartError> {
    let names = [
        "allowed",
        "not_allowed",
        "preflight_allowed",
        "preflight_denied",
    ];
    Ok(Arc::new(CorsFactory {
        settings: settings.clone(),
        results: Results::new(names, node.workers),
    }))
}

struct CorsFactory {
    settings: Arc<Cors>,
    results: Results<4>,
}

impl FilterFactory for CorsFactory {
    fn for_worker(self: Arc<Self>, worker: &WorkerContext) -> Rc<dyn Filter> {
        let settings = &self.settings;
        let join = |names: &[String]| {
            HeaderValue::try_from(names.join(", ")).expect("the names are tokens")
        };
        let exposed = &settings.expose_headers;
        Rc::new(CorsFilter {
            worker: worker.index,
            is_wildcard: settings.allows_any_origin(),
            methods: match &settings.methods {
                AllowList::Any => None,
                AllowList::Only(methods) => Some(join(methods)),
            },
            expose_headers: (!exposed.is_empty()).then(|| join(exposed)),
            max_age: settings.max_age.as_secs().into(),
            shared: self,
        })
    }

    fn metrics(&self, sink: &mut dyn MetricSink) {
        self.results.report(sink);
    }
}

/// Each worker has its own header values, so that cloning them touches no shared counter.
struct CorsFilter {
    shared: Arc<CorsFactory>,
    worker: usize,
    is_wildcard: bool,
    /// `None` if all methods are allowed.
    methods: Option<HeaderValue>,
    expose_headers: Option<HeaderValue>,
    max_age: HeaderValue,
}

impl Filter for CorsFilter {
    fn on_request<'a>(&'a self, request: &'a mut dyn Request) -> Decision<'a> {
        if !is_preflight(request.method(), request.headers()) {
            return Decision::Continue;
        }
        let (mut reply, result) = match self.reply_to_preflight(request.headers()) {
            Ok(reply) => (reply, "preflight_allowed"),
            Err(rule) => {
                let message = format!("CORS preflight request denied: {rule}");
                let reply = Reply::reject(StatusCode::FORBIDDEN, Flag::Denied, rule, &message);
                (reply, "preflight_denied")
            }
        };
        let vary = const { HeaderValue::from_static(PREFLIGHT_VARY) };
        reply.headers.insert(Token::Vary, vary);
        self.shared.results.count(self.worker, result);
        Decision::Reply(reply)
    }

    fn on_response<'a>(
        &'a self,
        request: &'a dyn Request,
        response: &'a mut Response<'_>,
    ) -> Decision<'a> {
        // The reply to a preflight request is already complete.
        if is_preflight(request.method(), request.headers()) {
            return Decision::Continue;
        }
        let headers = &mut *response.headers;
        let had_headers = headers.contains_key(Token::AccessControlAllowOrigin);
        remove_cors_headers(headers);
        // Also without an origin, or a cache would serve this response to a request that has one.
        add_vary(headers, const { HeaderValue::from_static("Origin") });
        let result = match check_origin(&self.shared.settings, request.headers()) {
            OriginCheck::Missing => return Decision::Continue,
            OriginCheck::NotAllowed => "not_allowed",
            OriginCheck::Allowed(origin) => {
                request.log().had_cors_headers.get_or_insert(had_headers);
                self.allow_origin(origin, headers);
                if let Some(exposed) = &self.expose_headers {
                    headers.insert(ACCESS_CONTROL_EXPOSE_HEADERS, exposed.clone());
                }
                "allowed"
            }
        };
        self.shared.results.count(self.worker, result);
        Decision::Continue
    }
}

pub(crate) enum OriginCheck<'a> {
    Missing,
    NotAllowed,
    Allowed(Value<'a>),
}

impl CorsFilter {
    fn allow_origin(&self, origin: Value<'_>, response: &mut HeaderList) {
        let origin = match self.is_wildcard {
            true => const { HeaderValue::from_static("*") },
            false => origin.to_http(),
        };
        response.insert(Token::AccessControlAllowOrigin, origin);
        if self.shared.settings.credentials {
            let allowed = const { HeaderValue::from_static("true") };
            response.insert(ACCESS_CONTROL_ALLOW_CREDENTIALS, allowed);
        }
    }

    /// Returns the reply that allows a preflight request, or the rule that denies it.
    fn reply_to_preflight(&self, request: &HeaderList) -> Result<Box<Reply>, &'static str> {
        let settings = &self.shared.settings;
        let Preflight {
            origin,
            method,
            private_network,
        } = check_preflight(settings, request)?;
        let mut reply = Reply::new(StatusCode::OK);
        reply.rule = "preflight".into();
        let headers = &mut reply.headers;
        self.allow_origin(origin, headers);
        // Echo rather than send `*`, which covers neither `Authorization` nor a request with
        // credentials.
        let methods = self.methods.as_ref().map_or(method, HeaderValue::as_value);
        headers.insert(ACCESS_CONTROL_ALLOW_METHODS, methods);
        for names in request.get_all(ACCESS_CONTROL_REQUEST_HEADERS) {
            headers.append(ACCESS_CONTROL_ALLOW_HEADERS, names);
        }
        headers.insert(ACCESS_CONTROL_MAX_AGE, &self.max_age);
        if let Some(value) = private_network {
            headers.insert(ALLOW_PRIVATE_NETWORK, value);
        }
        Ok(reply)
    }
}

/// What an allowed preflight request asks for.
pub(crate) struct Preflight<'a> {
    origin: Value<'a>,
    method: Value<'a>,
    private_network: Option<Value<'a>>,
}

/// The error is the rule that denies the request.
pub(crate) fn check_preflight<'a>(
    settings: &Cors,
    request: &'a HeaderList,
) -> Result<Preflight<'a>, &'static str> {
    let OriginCheck::Allowed(origin) = check_origin(settings, request) else {
        return Err("origin not allowed");
    };
    let method = request.get(ACCESS_CONTROL_REQUEST_METHOD);
    let method = method.filter(|method| settings.methods.allows(method.as_bytes()));
    let method = method.ok_or("method not allowed")?;
    let mut names = list_items(request, &ACCESS_CONTROL_REQUEST_HEADERS);
    if !names.all(|name| settings.headers.allows(name)) {
        return Err("header not allowed");
    }
    let private_network = request.get(REQUEST_PRIVATE_NETWORK);
    let private_network = private_network.filter(|value| *value == "true");
    if private_network.is_some() && !settings.private_network {
        return Err("private network not allowed");
    }
    Ok(Preflight {
        origin,
        method,
        private_network,
    })
}

pub(crate) fn check_origin<'a>(settings: &Cors, request: &'a HeaderList) -> OriginCheck<'a> {
    let is_allowed = |origin: &str| settings.allows_origin(origin);
    let mut lines = request.get_all(Token::Origin);
    match (lines.next(), lines.next()) {
        (None, _) => OriginCheck::Missing,
        (Some(origin), None) if origin.to_str().is_ok_and(is_allowed) => {
            OriginCheck::Allowed(origin)
        }
        _ => OriginCheck::NotAllowed,
    }
}

pub(crate) fn is_preflight(method: &Method, headers: &HeaderList) -> bool {
    method == Method::OPTIONS
        && headers.contains_key(Token::Origin)
        && headers.contains_key(ACCESS_CONTROL_REQUEST_METHOD)
}

/// Removes the upstream's own CORS headers, which could widen the policy.
fn remove_cors_headers(headers: &mut HeaderList) {
    headers.retain(|field| !field.name().as_str().starts_with("access-control-"));
}
