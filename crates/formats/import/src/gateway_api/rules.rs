//! The rules of a route: what happens to the requests and connections that they match.

use std::time::Duration;

use serde_json::{Value, json};

use super::backends::{Backends, Split, Usage};
use super::filters::{Filters, Origin, Redirect};
use super::grants::Referrer;
use super::matches::{self, Match, Precedence};
use crate::field::Field;
use crate::finding::Impact::{Behavior, Routing};
use crate::kubernetes::http::HeaderEdits;
use crate::kubernetes::object::Object;
use crate::kubernetes::read::{Map, compact, nonzero_time, number, text};
use crate::kubernetes::route::{REFUSES, Route, Target, is_valid, partial_percent};
use crate::value;

const RETRIES_MAX: u64 = 10;
const GRPC_UNAVAILABLE: u8 = 14;

/// One match of an HTTP or gRPC rule.
#[derive(Debug, Clone)]
pub(super) struct Rule {
    pub(super) precedence: Precedence,
    route: Route,
    redirect: Option<Redirect>,
}

impl Rule {
    pub(super) fn refusing(self) -> Self {
        Self {
            route: self.route.refusing(),
            redirect: None,
            ..self
        }
    }

    /// The route on a listener that clients reach at `origin`, if that is known.
    pub(super) fn route(&self, origin: Option<Origin>) -> Route {
        let mut route = self.route.clone();
        if let Some(redirect) = &self.redirect {
            route
                .fields
                .insert("redirect".into(), redirect.to_json(origin).into());
        }
        route
    }
}

fn usage<'s>(route: &'s Object<'_>, is_mesh: bool) -> Usage<'s> {
    let referrer = Referrer {
        kind: route.kind,
        namespace: &route.id.namespace,
    };
    Usage {
        referrer,
        is_mesh,
        is_http2: route.kind == "GRPCRoute",
    }
}

/// The rules of an HTTPRoute or a GRPCRoute, in the order in which they are written. `scheme`
/// is that of the listener, if it is known.
pub(super) fn read<'a>(
    route: &Object<'a>,
    spec: Field<'a>,
    is_mesh: bool,
    scheme: Option<&'static str>,
    backends: &mut Backends<'a>,
) -> Vec<Rule> {
    let usage = usage(route, is_mesh);
    if !is_mesh && !usage.is_http2 {
        let text = "the API leaves some defaults open: WebSockets are allowed, and without \
                    `timeouts` a response must start within Skein's `route_timeout` (5m)";
        spec.differs(Behavior, text);
    }
    let mut rules = Vec::new();
    for field in spec.list("rules") {
        let action = action(field, usage, scheme, backends);
        for Match {
            conditions,
            precedence,
        } in matches::read(field, usage.is_http2)
        {
            let route = Route {
                name: Route::name_of(field),
                matches: conditions,
                ..action.route.clone()
            };
            let rule = Rule {
                precedence,
                route,
                redirect: action.redirect.clone(),
            };
            let is_accepted = is_valid(field, json!(rule.route(None).to_json("")), REFUSES);
            rules.push(if is_accepted { rule } else { rule.refusing() });
        }
    }
    rules
}

/// A rule without its matches.
fn action<'a>(
    rule: Field<'a>,
    usage: Usage<'_>,
    scheme: Option<&'static str>,
    backends: &mut Backends<'a>,
) -> Rule {
    let references = rule.list("backend_refs");
    let mut filters = Filters {
        headers: HeaderEdits::new(scheme),
        ..Filters::default()
    };
    for filter in rule.list("filters") {
        filters.add(filter, usage, backends);
    }
    for filter in references
        .iter()
        .flat_map(|reference| reference.list("filters"))
    {
        if references.len() == 1 {
            filters.add(filter, usage, backends);
        } else {
            filter.dropped(
                Routing,
                &format!(
                    "filters apply to a whole route, not to one of its backends, so {REFUSES}; \
                     move it to the rule"
                ),
            );
            filters.is_incomplete = true;
        }
    }
    rule.drop_all(&[(
        "session_persistence",
        Routing,
        "sessions are not pinned to a backend; set the route's `hash` and the Cluster's `balance`",
    )]);
    let split = backends.split(&references, usage, "its share of the requests fails");
    let policies = policies(rule);
    let mut route = Route::default();
    match filters.redirect {
        Some(_) => {}
        // The API requires a 500, and for gRPC the status that a 503 stands for.
        None if split.targets.is_empty() => {
            route = Route::respond(if usage.is_http2 { 503 } else { 500 })
        }
        None => {
            filters.chain.extend(invalid_share(&split, usage.is_http2));
            (route.to, route.mirrors) = (split.targets, filters.mirrors);
            if let Some(host) = &filters.headers.host {
                filters.rewrite.entry("host").or_insert_with(|| json!(host));
            }
            route.set(json!({ "rewrite": filters.rewrite }));
            // The API leaves these open, and Skein's defaults would break streams.
            match usage {
                Usage { is_mesh: true, .. } if route.to.iter().all(|it| it.is_service) => {}
                Usage { is_http2: true, .. } => route.set(json!({ "timeout": "0s" })),
                _ => route.set(json!({ "upgrades": ["websocket"] })),
            }
            route.fields.extend(policies);
        }
    }
    route.set(json!({ "headers": filters.headers.to_json(), "filters": filters.chain }));
    let action = Rule {
        precedence: Precedence::default(),
        route,
        redirect: filters.redirect,
    };
    if filters.is_incomplete {
        action.refusing()
    } else {
        action
    }
}

/// The filter that fails the share of the invalid backends.
fn invalid_share(split: &Split, is_grpc: bool) -> Option<Value> {
    let valid: f64 = split.targets.iter().map(|it| it.weight as f64).sum();
    let invalid = Some(split.invalid_weight).filter(|it| *it > 0)? as f64;
    let abort = compact(json!({
        "status": 500,
        "grpc_status": is_grpc.then_some(GRPC_UNAVAILABLE),
        "percent": partial_percent(100.0 * invalid / (valid + invalid)),
    }));
    Some(json!({ "name": "invalid-backends", "fault": { "abort": abort } }))
}

/// `timeout` and `retry`. The API leaves their defaults open, so Skein's apply.
fn policies(rule: Field<'_>) -> Map {
    let duration = |path| rule.at(path).and_then(Field::duration);
    let (request, attempt) = (
        duration("timeouts.request"),
        duration("timeouts.backend_request"),
    );
    let is_limit = |time: &Duration| !time.is_zero();
    let Some(retry) = rule.get("retry") else {
        // With a single attempt, the shorter of the two decides.
        let shortest = request.into_iter().chain(attempt).filter(is_limit).min();
        return compact(
            json!({ "timeout": shortest.or(request).or(attempt).map(value::duration) }),
        );
    };
    let attempts = number(retry, "attempts").unwrap_or(1);
    if attempts > RETRIES_MAX {
        retry.drop_all(&[(
            "attempts",
            Behavior,
            &format!("Skein retries at most {RETRIES_MAX} times"),
        )]);
    }
    let codes: Vec<_> = retry
        .list("codes")
        .into_iter()
        .filter_map(Field::number)
        .collect();
    let mut when = vec!["connect-failure", "reset"];
    when.extend((!codes.is_empty()).then_some("retriable-status-codes"));
    let policy = compact(json!({
        "when": when,
        "times": attempts.min(RETRIES_MAX),
        "status_codes": codes,
        "per_try_timeout": attempt.filter(is_limit).map(value::duration),
        "back_off": nonzero_time(retry, "backoff").map(|base| json!({ "base": base })),
        "non_idempotent": true,
    }));
    compact(json!({ "timeout": request.map(value::duration), "retry": policy }))
}

/// The backends of a TCPRoute, a TLSRoute or a UDPRoute. Their rules have no matches.
pub(super) fn stream_targets<'a>(
    route: &Object<'a>,
    spec: Field<'a>,
    backends: &mut Backends<'a>,
) -> Vec<Target> {
    let rules = spec.list("rules");
    for rule in rules.iter().skip(1) {
        rule.dropped(
            Routing,
            "the first rule takes all connections; list these backends there",
        );
    }
    let references = rules.first().map(|rule| {
        text(*rule, "name");
        rule.list("backend_refs")
    });
    let consequence = "its share of the connections is closed";
    let Split {
        mut targets,
        invalid_weight,
    } = backends.split(
        &references.unwrap_or_default(),
        usage(route, false),
        consequence,
    );
    if invalid_weight > 0 || targets.is_empty() {
        targets.push(backends.no_backend(spec, invalid_weight.max(1)));
    }
    targets
}
