//! HTTP filters.
//!
//! Envoy has one list of filters for a listener, and Skein has one for each route. So the listener
//! gets a disabled *slot* for each position that any route uses, and routes enable their slots.
//! Settings go with the route where Envoy allows that, so that changing them drains no connection.

mod authorize;
mod compress;
mod cors;
mod ext_authz;
mod fault;
mod grpc_web;
mod identity;
mod rate_limit;
mod step;
mod token_guard;

use std::sync::Arc;

use proxy_config::filter::{FilterConfig, FilterId, FilterKind, RouteFilters};
use serde_json::{Map, Value, json};

use crate::context::{Context, Place, Refusal};
use crate::json::{fingerprint, typed};
pub(crate) use authorize::rbac;
use step::Step;

/// Removes the headers that only filters may set. It runs first, with the settings of all levels.
const SANITIZE_SLOT: &str = "0.sanitize";
const BODY_LIMIT_SLOT: &str = "4.buffer";

/// What a list of filters belongs to.
#[derive(Clone, Copy)]
pub(crate) enum Level {
    Listener = 1,
    Host = 2,
    Route = 3,
}

/// The filters of one listener, virtual host or route.
#[derive(Default)]
pub(crate) struct Filters {
    /// Its `typed_per_filter_config`.
    pub(crate) config: Map<String, Value>,
    entries: Vec<Entry>,
}

struct Entry {
    filter: Arc<FilterConfig>,
    support: Support,
}

enum Support {
    /// The names of the filter's slots.
    Slots(Vec<String>),
    /// Routes can only be served if they skip the filter.
    Missing,
    /// Even those cannot, because a client could forge the filter's headers.
    Unsanitized,
}

impl Filters {
    pub(crate) fn new(list: &[Arc<FilterConfig>], level: Level, cx: &mut Context<'_>) -> Self {
        Self::with_removals(list, level, Vec::new(), cx)
    }

    /// The same, with `removals` of request headers besides those that the filters need.
    fn with_removals(
        list: &[Arc<FilterConfig>],
        level: Level,
        mut removals: Vec<Value>,
        cx: &mut Context<'_>,
    ) -> Self {
        let mut filters = Self::default();
        for (index, filter) in list.iter().enumerate() {
            let at = place(&filter.id);
            let position = match filter.kind.is_grpc_web() {
                // First, as in Skein. A second one finds nothing to translate.
                true => format!("0.{}.{index:02}", level as u8),
                false => format!("{}.{index:02}", level as u8),
            };
            let refusal = |it: &Refusal| at.refusal(it, "Envoy responds 503 where it applies");
            let support = match identity::trusted_header_removals(&filter.kind) {
                Ok(own) => {
                    removals.extend(own);
                    let steps = steps(&filter.kind, &at, cx);
                    let steps = steps.inspect_err(|it| cx.report(refusal(it)));
                    steps.map_or(Support::Missing, |it| filters.add(&position, it, cx))
                }
                Err(error) => {
                    cx.report(refusal(&error));
                    Support::Unsanitized
                }
            };
            let filter = filter.clone();
            filters.entries.push(Entry { filter, support });
        }
        if !removals.is_empty() {
            filters.enable(SANITIZE_SLOT, Step::edit_headers(&removals), cx);
        }
        filters
    }

    /// The filters of a route, with its skipped ones disabled. `None` if one that applies to the
    /// route is missing.
    pub(crate) fn of_route(
        filters: &RouteFilters,
        inherited: [&Self; 2],
        cx: &mut Context<'_>,
    ) -> Option<Self> {
        let removals = identity::removals_for_other_routes(filters);
        let mut own = Self::with_removals(&filters.own, Level::Route, removals, cx);
        for entry in inherited.iter().flat_map(|level| &level.entries) {
            match (&entry.support, filters.skips(&entry.filter)) {
                (Support::Slots(slots), true) => {
                    for slot in slots {
                        let disabled = toggle(json!({"disabled": true}));
                        own.config.insert(slot.clone(), disabled);
                    }
                }
                (Support::Slots(_), false) | (Support::Missing, true) => {}
                (Support::Missing, false) | (Support::Unsanitized, _) => return None,
            }
        }
        let is_supported = |entry: &Entry| matches!(entry.support, Support::Slots(_));
        own.entries.iter().all(is_supported).then_some(own)
    }

    /// Rejects larger request bodies.
    pub(crate) fn limit_body(&mut self, bytes: u64, cx: &mut Context<'_>) {
        let limit = json!({"buffer": {"max_request_bytes": bytes.min(u32::MAX.into())}});
        let step = Step::new("buffer", "Buffer", json!({"max_request_bytes": 1}));
        self.enable(
            BODY_LIMIT_SLOT,
            step.with_route("BufferPerRoute", limit),
            cx,
        );
    }

    fn add(&mut self, position: &str, steps: Vec<Step>, cx: &mut Context<'_>) -> Support {
        let mut slots = Vec::new();
        for (index, step) in steps.into_iter().enumerate() {
            // Filters with different settings on the listener cannot share a slot.
            let slot = format!(
                "{position}.{index:02}.{}.{}",
                step.name,
                fingerprint(&step.shared)
            );
            self.enable(&slot, step, cx);
            slots.push(slot);
        }
        Support::Slots(slots)
    }

    fn enable(&mut self, slot: &str, step: Step, cx: &mut Context<'_>) {
        let entry = json!({"name": slot, "disabled": true, "typed_config": step.shared});
        cx.collected.http_filters.insert(slot.to_owned(), entry);
        let config = step.route.unwrap_or_else(|| toggle(json!({"config": {}})));
        self.config.insert(slot.to_owned(), config);
    }
}

/// Where a filter is defined.
pub(crate) fn place(id: &FilterId) -> Place {
    let resource = Place::new(id.resource.kind, &id.resource.name);
    let owner = match &id.route {
        Some(route) => resource.field(format_args!("routes[{route}]")),
        None => resource,
    };
    owner.field(format_args!("filters[{}]", id.name))
}

fn toggle(fields: Value) -> Value {
    typed("config.route.v3.FilterConfig", fields)
}

fn steps(kind: &FilterKind, at: &Place, cx: &mut Context<'_>) -> Result<Vec<Step>, Refusal> {
    match kind {
        FilterKind::ApiKey(_) => {
            let reason = "Envoy needs API keys in plaintext, and Skein has only their hashes";
            Err(Refusal::new("", reason))
        }
        FilterKind::Authorize(settings) => Ok(vec![authorize::step(settings)?]),
        FilterKind::BasicAuth(settings) => identity::basic_auth(settings, cx),
        FilterKind::Compress(settings) => Ok(compress::steps(settings)),
        FilterKind::Cors(settings) => Ok(vec![cors::step(settings)?]),
        FilterKind::ExtAuthz(settings) => ext_authz::steps(settings, at, cx),
        FilterKind::Fault(settings) => Ok(fault::steps(settings, at, cx)),
        FilterKind::GrpcWeb(_) => Ok(grpc_web::steps()),
        FilterKind::Jwt(settings) => {
            let mut steps = token_guard::steps(&settings.policy.sources)?;
            steps.push(identity::jwt(settings, at, cx)?);
            Ok(steps)
        }
        FilterKind::Oidc(_) => Err(Refusal::new("", "OIDC sessions work only in Skein")),
        FilterKind::RateLimit(settings) => rate_limit::steps(settings, at, cx),
        FilterKind::Wasm(_) => Err(Refusal::new("", "plugins run only in Skein")),
    }
}
