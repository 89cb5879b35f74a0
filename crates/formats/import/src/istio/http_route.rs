//! What an HTTP rule of a VirtualService does with the requests that it matches.

use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use serde_json::{Value, json};

use super::destinations::Destinations;
use super::matches::{Match, Text, literal};
use super::protocols;
use crate::field::Field;
use crate::finding::Impact::{Behavior, Routing};
use crate::kubernetes::http::{HeaderEdits, Origins, Side, cors};
use crate::kubernetes::read::{
    Map, compact, keyword, nonzero_time, number, port, text, texts, time,
};
use crate::kubernetes::route::{Mirror, REFUSES, Route, is_valid, partial_percent};
use crate::kubernetes::service::Protocol;
use crate::value::unique;

/// Istio's default `retryOn`.
const DEFAULT_CONDITIONS: &str = "connect-failure,refused-stream,unavailable,cancelled";
/// The conditions under which Skein retries any method without `non_idempotent`.
const ANY_METHOD_CONDITIONS: [&str; 8] = [
    "connect-failure",
    "refused-stream",
    "reset-before-request",
    "cancelled",
    "deadline-exceeded",
    "resource-exhausted",
    "internal",
    "unavailable",
];
const OTHER_CONDITIONS: [&str; 5] = [
    "reset",
    "5xx",
    "gateway-error",
    "retriable-4xx",
    "envoy-ratelimited",
];
const RETRIES_MAX: u64 = 10;
const MIRRORS_MAX: usize = 4;

/// A rule, and for a delegate's rule the one that delegated, whose settings it inherits.
#[derive(Debug, Clone, Copy)]
pub(super) struct Rule<'a, 'n> {
    pub(super) field: Field<'a>,
    pub(super) root: Option<Field<'a>>,
    pub(super) namespace: &'n str,
}

impl<'a> Rule<'a, '_> {
    fn get(self, name: &str) -> Option<Field<'a>> {
        let (own, inherited) = (self.field.get(name), self.root.and_then(|it| it.get(name)));
        if let (Some(_), Some(replaced)) = (own, inherited) {
            replaced.same();
        }
        own.or(inherited)
    }

    /// The route for the requests of `matched`. `scheme` is theirs, if they all have the same.
    pub(super) fn route(
        self,
        matched: &Match<'_>,
        scheme: Option<&'static str>,
        destinations: &mut Destinations<'a>,
    ) -> Route {
        let names = [
            self.root.and_then(Route::name_of),
            Route::name_of(self.field),
        ];
        let name = names.into_iter().flatten().last();
        let mut route = Route {
            name,
            matches: matched.to_json(),
            ..Route::default()
        };
        let mut headers = HeaderEdits::new(scheme);
        self.get("headers")
            .into_iter()
            .for_each(|it| edit_headers(it, &mut headers));
        let is_complete = match (self.get("redirect"), self.get("direct_response")) {
            (Some(field), _) => self.reply(field, "redirect", redirect(field, matched), &mut route),
            (_, Some(field)) => self.reply(field, "respond", direct_response(field), &mut route),
            (None, None) => self.forward(matched, &mut route, &mut headers, destinations),
        };
        let filters = [
            self.get("fault").and_then(fault),
            self.get("cors_policy").and_then(cors_policy),
        ];
        route.set(json!({ "headers": headers.to_json() }));
        filters
            .into_iter()
            .flatten()
            .for_each(|it| route.add_filter(it));
        if is_complete { route } else { route.refusing() }
    }

    fn reply(self, field: Field<'_>, key: &str, reply: Option<Map>, route: &mut Route) -> bool {
        // These have no effect on a request that is not forwarded.
        for name in ["timeout", "retries"] {
            self.get(name).into_iter().for_each(Field::same);
        }
        let Some(reply) = reply else {
            return false;
        };
        route.fields.insert(key.to_owned(), reply.into());
        is_valid(field, json!(route.to_json("")), REFUSES)
    }

    fn forward(
        self,
        matched: &Match<'_>,
        route: &mut Route,
        headers: &mut HeaderEdits,
        destinations: &mut Destinations<'a>,
    ) -> bool {
        let targets = self.field.list("route");
        if targets.is_empty() {
            self.field.invalid(
                "the rule has no action",
                "add `route`, `redirect` or `directResponse`",
            );
        }
        for field in targets.iter().filter_map(|target| target.get("headers")) {
            match targets.len() {
                1 => edit_headers(field, headers),
                _ => field.dropped(
                    Routing,
                    "header mutations apply to a whole route, so these are not made; give the \
                     destination a route of its own",
                ),
            }
        }
        let split = destinations.split(&targets, self.namespace, Protocol::Http);
        let is_complete = split.is_some();
        let split = split.unwrap_or_default();
        if targets
            .iter()
            .any(|it| protocols::is_grpc_web(*it, self.namespace, destinations.builder.inventory))
        {
            route.add_filter(json!({ "grpc_web": {} }));
        }
        route.to = split.targets;
        route.mirrors = self.mirrors(destinations);

        let mut rewrite = compact(json!({ "host": headers.host }));
        let field = self.get("rewrite");
        if let Some(field) = field {
            rewrite.extend(
                text(field, "uri")
                    .map(|uri| matched.replacing(uri))
                    .unwrap_or_default(),
            );
            let regex = field.get("uri_regex_rewrite").map(|it| {
                let substitution = text(it, "rewrite").unwrap_or_default();
                json!({ "pattern": text(it, "match"), "substitution": substitution })
            });
            rewrite.extend(compact(
                json!({ "path_regex": regex, "host": text(field, "authority") }),
            ));
        }
        let can_rewrite = rewrite.is_empty()
            || is_valid(
                field.unwrap_or(self.field),
                json!({ "rewrite": rewrite }),
                REFUSES,
            );
        let timeout = self
            .get("timeout")
            .and_then(Field::duration)
            .filter(|it| !it.is_zero());
        route.set(json!({
            "rewrite": rewrite,
            "timeout": timeout.map(crate::value::duration),
            "retry": retry(self.get("retries")),
            "hash": split.hash,
        }));
        is_complete && can_rewrite
    }

    fn mirrors(self, destinations: &mut Destinations<'a>) -> Vec<Mirror> {
        let percent =
            ["mirror_percent", "mirror_percentage"].map(|it| self.get(it).and_then(Field::float));
        let mut wanted =
            Vec::from_iter(self.get("mirror").map(|it| (it, percent[1].or(percent[0]))));
        for item in self.get("mirrors").map(Field::items).unwrap_or_default() {
            let percent = item.get("percentage").and_then(Field::float);
            wanted.extend(item.get("destination").map(|it| (it, percent)));
        }
        let mut mirrors = Vec::new();
        for (field, percent) in wanted {
            let Some((target, _)) = destinations.target(field, self.namespace, Protocol::Http)
            else {
                continue;
            };
            if mirrors.len() == MIRRORS_MAX {
                field.dropped(
                    Routing,
                    &format!(
                        "a route has at most {MIRRORS_MAX} mirrors, so this one gets no copies"
                    ),
                );
            } else {
                mirrors.push(Mirror {
                    target,
                    percent,
                    keep_host: false,
                });
            }
        }
        mirrors
    }
}

/// Adds the defaults of Istio that Skein has only for routes from a Service's host to a Service.
pub(super) fn with_proxy_defaults(mut route: Route) -> Route {
    if !route.to.is_empty() {
        route.fields.entry("timeout").or_insert_with(|| json!("0s"));
        route.set(json!({ "upgrades": ["websocket"] }));
    }
    route
}

fn edit_headers(field: Field<'_>, edits: &mut HeaderEdits) {
    for (side, name) in [(Side::Request, "request"), (Side::Response, "response")] {
        let Some(field) = field.get(name) else {
            continue;
        };
        for operation in ["set", "add"] {
            for (name, value) in field.get(operation).map(Field::entries).unwrap_or_default() {
                edits.write(
                    value,
                    side,
                    operation,
                    name,
                    value.text().unwrap_or_default(),
                );
            }
        }
        field
            .list("remove")
            .into_iter()
            .for_each(|header| edits.remove(side, header));
    }
}

/// The `retry` of a route. Istio has a policy also if the rule sets none.
pub(super) fn retry(field: Option<Field<'_>>) -> Value {
    let Some(field) = field else {
        return json!({ "when": DEFAULT_CONDITIONS.split(',').collect::<Vec<_>>(), "times": 2 });
    };
    let attempts = number(field, "attempts").unwrap_or(0);
    if attempts == 0 {
        field.same();
        return json!({ "times": 0 });
    }
    if attempts > RETRIES_MAX {
        field.drop_all(&[(
            "attempts",
            Behavior,
            &format!("Skein retries at most {RETRIES_MAX} times"),
        )]);
    }
    let choice = "Skein prefers an endpoint that the request has not tried, in any zone";
    field.drop_all(&[
        ("retry_remote_localities", Behavior, choice),
        ("retry_ignore_previous_hosts", Behavior, choice),
    ]);
    let (mut when, mut status_codes, mut non_idempotent) = (Vec::new(), Vec::new(), false);
    for condition in text(field, "retry_on")
        .unwrap_or(DEFAULT_CONDITIONS)
        .split(',')
        .map(str::trim)
    {
        match condition.parse::<u16>() {
            Ok(status @ 200..=599) => status_codes.push(status),
            _ if ANY_METHOD_CONDITIONS.contains(&condition) => when.push(condition),
            _ if OTHER_CONDITIONS.contains(&condition) => {
                when.push(condition);
                non_idempotent = true;
            }
            // It is implied by the statuses, and has no effect without any.
            _ if matches!(condition, "" | "retriable-status-codes") => {}
            _ => field.differs(
                Behavior,
                &format!("requests are not retried on `{condition}`"),
            ),
        }
    }
    if !status_codes.is_empty() {
        when.push("retriable-status-codes");
    }
    let policy = compact(json!({
        "when": unique(when),
        "times": attempts.min(RETRIES_MAX),
        "per_try_timeout": nonzero_time(field, "per_try_timeout"),
        "back_off": nonzero_time(field, "backoff").map(|base| json!({ "base": base })),
        "non_idempotent": non_idempotent || !status_codes.is_empty(),
        "status_codes": unique(status_codes),
    }));
    if policy.contains_key("when") {
        policy.into()
    } else {
        json!({ "times": 0 })
    }
}

fn redirect(field: Field<'_>, matched: &Match<'_>) -> Option<Map> {
    let scheme = text(field, "scheme").map(str::to_ascii_lowercase);
    let mut redirect = compact(json!({
        "scheme": scheme,
        "host": text(field, "authority"),
        "path": text(field, "uri"),
        "code": number(field, "redirect_code").filter(|code| *code != 0).unwrap_or(301),
    }));
    redirect.extend(
        text(field, "prefix_rewrite")
            .map(|it| matched.replacing(it))
            .unwrap_or_default(),
    );
    let default_port = scheme.map(|scheme| if scheme == "https" { 443 } else { 80 });
    let port = port(field, "port");
    // A new host has no port, so the scheme's default need not be written.
    let is_implied = redirect.contains_key("host") && port == default_port;
    redirect.extend(compact(json!({ "port": port.filter(|_| !is_implied) })));
    if keyword(field, "derive_port").as_deref() == Some("FROM_REQUEST_PORT") {
        field.drop_all(&[(
            "derive_port",
            Routing,
            &format!("a redirect cannot use the listener's port, so {REFUSES}; set `port`"),
        )]);
        return None;
    }
    Some(redirect)
}

fn direct_response(field: Field<'_>) -> Option<Map> {
    let mut body = text(field, "body.string").map(str::to_owned);
    if let Some(bytes) = text(field, "body.bytes") {
        body = STANDARD
            .decode(bytes)
            .ok()
            .and_then(|it| String::from_utf8(it).ok());
        if body.is_none() {
            field.dropped(
                Routing,
                &format!("the body of a direct response must be text, so {REFUSES}"),
            );
            return None;
        }
    }
    Some(compact(
        json!({ "status": number(field, "status"), "body": body }),
    ))
}

fn fault(field: Field<'_>) -> Option<Value> {
    // Unlike Skein, Istio injects nothing if no percentage is given.
    let share = |part: Field<'_>| {
        let percent = ["percentage", "percent"].map(|it| part.get(it).and_then(Field::float));
        let percent = percent[0].or(percent[1]).filter(|percent| *percent > 0.0);
        if percent.is_none() {
            part.dropped(
                Behavior,
                "this applies to 0% of the requests, so it is left out",
            );
        }
        percent.map(partial_percent)
    };
    let unsupported = "Istio does not implement this either";
    field.drop_all(&[
        ("delay.exponential_delay", Behavior, unsupported),
        ("abort.http2_error", Behavior, unsupported),
    ]);
    let delay = field.get("delay").and_then(|delay| {
        Some(compact(
            json!({ "percent": share(delay)?, "duration": time(delay, "fixed_delay")? }),
        ))
    });
    let abort = field.get("abort").and_then(|abort| {
        let (status, grpc_status) = (number(abort, "http_status"), text(abort, "grpc_status"));
        Some(compact(
            json!({ "status": status, "grpc_status": grpc_status, "percent": share(abort)? }),
        ))
    });
    let fault = compact(json!({ "delay": delay, "abort": abort }));
    let filter = (!fault.is_empty()).then(|| json!({ "fault": fault }))?;
    is_valid(
        field,
        json!({ "filters": [filter] }),
        "no fault is injected",
    )
    .then_some(filter)
}

fn cors_policy(field: Field<'_>) -> Option<Value> {
    let mut origins = Origins::default();
    origins
        .literal
        .extend(texts(field, "allow_origin").into_iter().map(str::to_owned));
    for origin in field.list("allow_origins") {
        match Text::read(origin) {
            Text::Any | Text::Prefix("*") | Text::Regex(".*") => origins.literal.push("*".into()),
            // Only `*` alone is a wildcard here, so no browser sends such an origin.
            Text::Exact(text) if text != "*" && text.contains('*') => origin.differs(
                Behavior,
                "this exact origin never matches, so it is left out",
            ),
            Text::Exact(text) => origins.literal.push(text.into()),
            Text::Prefix(text) => origins.patterns.push(format!("{}.*", literal(text))),
            Text::Regex(text) => origins.patterns.push(text.into()),
        }
    }
    field.drop_all(&[(
        "unmatched_preflights",
        Behavior,
        "Skein responds to every preflight request itself",
    )]);
    cors(field, origins, time(field, "max_age"))
}
