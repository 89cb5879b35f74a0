//! Converts Envoy's HTTP filters, with the settings that virtual hosts and routes override.
//!
//! Each route's chain is worked out in full. [`Placement`] then moves what routes share to their
//! virtual host or listener. A filter that protects requests and cannot be converted is replaced
//! by one that denies them.

mod compress;
mod cors;
mod credentials;
mod ext_authz;
mod fault;
mod filter;
mod jwt;
mod others;
mod overrides;
mod placement;
mod rate_limit;
mod rbac;
mod route_cache;

use serde_json::{Value, json};

pub(super) use self::filter::{Downstream, Filter};
use self::jwt::Jwt;
use self::overrides::Applied;
pub(super) use self::overrides::Overrides;
pub(super) use self::placement::{HostFilters, Placement};
use super::context::Context;
use super::extension::Extension;
use super::header_edits::{Edits, Side};
use super::matchers::conditions::Conditions;
use super::read::{Lost, Read, lost};
use super::settings::{is_on, number};
use crate::field::Field;
use crate::finding::Impact;

/// The most routes that one route becomes because its requests need different tokens.
const PARTS_MAX: usize = 256;
/// The filters that decide by a request's headers whether it may pass.
const CHECKS_HEADERS: [&str; 5] = [
    "rbac",
    "ext_authz",
    "jwt_authn",
    "basic_auth",
    "api_key_auth",
];

/// The `http_filters` of a connection manager.
pub(super) struct HttpFilters<'a> {
    pub(super) downstream: Downstream,
    list: Vec<HttpFilter<'a>>,
}

struct HttpFilter<'a> {
    field: Field<'a>,
    /// The key of its overrides.
    name: String,
    /// The last part of its canonical name, such as `cors`.
    kind: String,
    /// If there is no config, the entry itself stands in for an empty one.
    config: Field<'a>,
    is_disabled: bool,
    jwt: Option<Jwt<'a>>,
    health_checks: Vec<Conditions>,
}

/// What the filters do on one Envoy route.
#[derive(Default)]
pub(super) struct Effects<'a> {
    filters: Vec<Filter>,
    /// The positions of the JWT filters whose own rules choose the requirement.
    jwt_rules: Vec<usize>,
    pub(super) edits: Edits<'a>,
    pub(super) max_request_body: Option<u64>,
    pub(super) buffers_request: bool,
}

/// The entries of a listener's `filters` for a network-level RBAC filter.
pub(super) fn network_rbac(config: Field<'_>) -> Vec<Value> {
    let filters = rbac::convert(config, &rbac::Inputs::of_connection());
    let filters = filters.into_iter().map(|filter| filter.checked(config));
    filters.map(|filter| filter.to_json(None)).collect()
}

impl Effects<'_> {
    /// Whether a filter may reject requests that the `inherited` ones would accept.
    pub(super) fn adds_checks(&self, inherited: &Self) -> bool {
        let is_added = |it: &Filter| it.may_reject() && !inherited.filters.contains(it);
        self.filters.iter().any(is_added) || self.jwt_rules.len() > inherited.jwt_rules.len()
    }
}

impl<'a> HttpFilters<'a> {
    pub(super) fn read(manager: Field<'a>, downstream: Downstream, cx: &Context<'a, '_>) -> Self {
        let fields = manager.list("http_filters").into_iter();
        Self {
            downstream,
            list: fields
                .map(|it| HttpFilter::read(it, downstream, cx))
                .collect(),
        }
    }

    /// Reads what a route configuration, virtual host or route overrides.
    pub(super) fn overrides(&self, level: Field<'a>) -> Overrides<'a> {
        let names: Vec<_> = self.list.iter().map(|it| it.name.as_str()).collect();
        let has_cors = self.list.iter().any(|it| it.kind == "cors");
        Overrides::read(level, &names, has_cors)
    }

    /// The requests to which a health check filter responds, each with that filter's position.
    pub(super) fn health_checks(&self) -> Vec<(usize, &Conditions)> {
        let filters = self.list.iter().enumerate();
        let checks = filters.flat_map(|(position, filter)| {
            (filter.health_checks.iter()).map(move |conditions| (position, conditions))
        });
        checks.collect()
    }

    /// What the filters do under `levels`, of which the first is the most specific.
    pub(super) fn resolve(
        &self,
        levels: &[&Overrides<'a>],
        cx: &mut Context<'a, '_>,
    ) -> Effects<'a> {
        let mut effects = Effects::default();
        let mut edits = Vec::new();
        for (position, filter) in self.list.iter().enumerate() {
            let applied = Applied::of(levels, &filter.name);
            let is_disabled = applied.is_disabled.unwrap_or(filter.is_disabled);
            // A disabled filter is converted too, to account for its fields.
            let mut own = Effects::default();
            let converted = self.convert(position, &applied, &mut own, cx);
            let filters = converted.unwrap_or_else(|Lost| {
                applied.first().unwrap_or(filter.config).same();
                vec![Filter::denial(&filter.kind)]
            });
            if is_disabled {
                continue;
            }
            let origin = applied.first().unwrap_or(filter.field);
            let filters = filters
                .into_iter()
                .map(|it| it.checked(origin).at(position));
            filters.for_each(|filter| compress::push(&mut effects.filters, filter));
            effects.jwt_rules.extend(own.jwt_rules);
            let limits = [effects.max_request_body, own.max_request_body];
            effects.max_request_body = limits.into_iter().flatten().min();
            effects.buffers_request |= own.buffers_request;
            edits.push(own.edits);
        }
        let mut edits: Vec<_> = edits.iter().collect();
        effects.edits.extend(Side::Request, &edits);
        edits.reverse();
        effects.edits.extend(Side::Response, &edits);
        effects
    }

    /// Divides a route into parts that each have one chain. An earlier part takes precedence.
    pub(super) fn split(
        &self,
        effects: &Effects<'a>,
        route: &Conditions,
    ) -> Vec<(Conditions, Vec<Filter>)> {
        let mut parts = vec![(route.clone(), effects.filters.clone())];
        for &position in &effects.jwt_rules {
            let HttpFilter { field, jwt, .. } = &self.list[position];
            let mut divided = Vec::new();
            for (conditions, chain) in &parts {
                for (conditions, required) in jwt.iter().flat_map(|jwt| jwt.split(conditions)) {
                    let mut chain = chain.clone();
                    chain.extend(required.into_iter().map(|filter| filter.at(position)));
                    chain.sort_by_key(|filter| filter.position);
                    divided.push((conditions, chain));
                }
            }
            if divided.len() > PARTS_MAX {
                let why = "these rules divide a route into too many parts, so it denies all \
                           requests; set the requirements on the routes";
                field.differs(Impact::Security, why);
                return vec![(route.clone(), vec![Filter::denial("jwt_authn")])];
            }
            parts = divided;
        }
        parts
    }

    fn convert(
        &self,
        position: usize,
        applied: &Applied<'a>,
        effects: &mut Effects<'a>,
        cx: &mut Context<'a, '_>,
    ) -> Result<Vec<Filter>, Lost> {
        let filter = &self.list[position];
        let (config, own) = (filter.config, applied.first());
        // Several filters have a per-route message with this flag.
        let is_off = own.is_some_and(|own| is_on(own, "disabled"));
        Ok(match (filter.kind.as_str(), &filter.jwt) {
            _ if is_off => Vec::new(),
            (_, Some(jwt)) => own.map_or_else(
                || {
                    effects.jwt_rules.push(position);
                    Vec::new()
                },
                |own| jwt.named_requirement(own),
            ),
            ("health_check", _) => Vec::new(),
            ("grpc_web", _) => vec![Filter::new("grpc_web", json!({}))],
            ("cors", _) => Vec::from_iter(cors::convert(applied, filter.field)),
            ("rbac", _) => match own.map_or(Some(config), |own| own.get("rbac")) {
                Some(config) => rbac::convert(config, &self.rbac_inputs(position)),
                None => Vec::new(),
            },
            ("ext_authz", _) => Vec::from_iter(ext_authz::convert(
                config,
                &applied.configs,
                self.downstream,
                cx,
            )?),
            ("local_ratelimit", _) => Vec::from_iter(rate_limit::convert(own.unwrap_or(config))),
            ("fault", _) => Vec::from_iter(fault::convert(own.unwrap_or(config))),
            ("compressor" | "gzip", _) => Vec::from_iter(compress::convert(config, own)),
            ("basic_auth", _) => vec![credentials::basic_auth(config, own)?],
            ("api_key_auth", _) => vec![credentials::api_key(config, own)],
            (kind @ ("buffer" | "body_size_limit"), _) => {
                effects.buffers_request = kind == "buffer";
                let limit = own.and_then(|own| own.get("buffer")).or(own);
                effects.max_request_body = number(limit.unwrap_or(config), "max_request_bytes");
                Vec::new()
            }
            ("header_mutation", _) => {
                effects.edits = others::header_mutation(config, &applied.configs, self.downstream);
                self.check_order_of_edits(position, &effects.edits)?;
                Vec::new()
            }
            (kind, _) => {
                others::account_for(kind, filter.field, own.unwrap_or(config))?;
                Vec::new()
            }
        })
    }

    fn rbac_inputs(&self, position: usize) -> rbac::Inputs {
        let earlier = self.list[..position]
            .iter()
            .filter_map(|it| it.jwt.as_ref());
        let payloads = earlier.flat_map(Jwt::payloads).collect();
        rbac::Inputs::of_request(self.downstream, payloads)
    }

    /// Skein edits a request after all filters, so none of them sees the result.
    fn check_order_of_edits(&self, position: usize, edits: &Edits<'a>) -> Result<(), Lost> {
        let mut later = self.list[position..].iter();
        if edits.has(Side::Request) && later.any(|it| CHECKS_HEADERS.contains(&it.kind.as_str())) {
            let why = "all requests are denied, because a later filter would check the headers \
                       before these edits; remove the denial if it does not depend on them";
            return Err(lost(self.list[position].field, Impact::Security, why));
        }
        Ok(())
    }
}

impl<'a> HttpFilter<'a> {
    fn read(field: Field<'a>, downstream: Downstream, cx: &Context<'a, '_>) -> Self {
        field.same_all(&["is_optional"]);
        let extension = Extension::of(field);
        let config = extension.config.unwrap_or(field);
        let kind = match field.has("config_discovery") {
            true => "discovered".to_owned(),
            false => kind_of(&extension),
        };
        Self {
            field,
            config,
            is_disabled: is_on(field, "disabled"),
            jwt: (kind == "jwt_authn").then(|| Jwt::read(config, downstream.stripping, cx)),
            health_checks: match kind.as_str() {
                "health_check" => others::health_check(config),
                _ => Vec::new(),
            },
            name: extension.name,
            kind,
        }
    }
}

/// Identifies a filter by the package of its config, or else by its name in v2 or v3.
fn kind_of(extension: &Extension<'_>) -> String {
    let mut package = extension
        .type_name
        .split('.')
        .skip_while(|it| *it != "http");
    let name = match package.nth(1) {
        Some(name) => name,
        None if !extension.kind.is_empty() && extension.kind != "Empty" => &extension.kind,
        None => extension.name.rsplit('.').next().unwrap_or_default(),
    };
    match name {
        "PluginConfig" if extension.name == "istio.stats" => "istio_stats",
        "rate_limit" => "ratelimit",
        "local_rate_limit" => "local_ratelimit",
        "transcoder" => "grpc_json_transcoder",
        name => name,
    }
    .to_owned()
}
