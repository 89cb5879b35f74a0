//! Where a route sends requests and their copies: clusters, weights, subsets and mirrors.

use serde_json::{Map, Value, json};

use super::scope::HostScope;
use crate::envoy::context::Context;
use crate::envoy::header_edits::Edits;
use crate::envoy::matchers::conditions::{Condition, Conditions, Header};
use crate::envoy::matchers::path::Overlap;
use crate::envoy::matchers::text::Test;
use crate::envoy::read::{Lost, Read, lost};
use crate::envoy::settings::{
    drop_enabled, drop_runtime_keys, enabled, is_on, number, partial_percent, runtime_percent, text,
};
use crate::field::Field;
use crate::finding::Impact;
use crate::value::without_defaults;

/// The most routes that one route becomes when headers choose its clusters.
const VARIANTS_MAX: usize = 64;
const MIRRORS_MAX: usize = 4;
/// The sum of the weights that stand for percentages, which Envoy gives in millionths.
const WEIGHT_TOTAL: f64 = 1e6;

/// Fields of a route, for those of its requests that meet further conditions.
#[derive(Clone)]
pub(super) struct Variant {
    pub(super) conditions: Conditions,
    pub(super) fields: Value,
}

pub(super) struct Targets<'a> {
    pub(super) variants: Vec<Variant>,
    /// The edits that all weighted clusters have.
    pub(super) edits: Edits<'a>,
}

struct Target {
    cluster: String,
    subset: Value,
    weight: u64,
}

impl Variant {
    pub(super) fn always(fields: Value) -> Self {
        Self {
            conditions: Conditions::default(),
            fields,
        }
    }
}

pub(super) fn read<'a>(
    action: Field<'a>,
    scope: &HostScope<'a, '_>,
    cx: &mut Context<'a, '_>,
) -> Result<Targets<'a>, Lost> {
    let mut edits = Edits::default();
    let subset = subset(action);
    let status = match action
        .keyword_of("cluster_not_found_response_code")
        .as_deref()
    {
        Some("NOT_FOUND" | "1") => 404,
        Some("INTERNAL_SERVER_ERROR" | "2") => 500,
        _ => 503,
    };
    let forward = |to: Value| json!({"to": to, "subset": subset});
    let mut variants = if let Some(name) = action.get("cluster") {
        vec![Variant::always(forward(json!(
            cx.cluster(name).ok_or(Lost)?
        )))]
    } else if let Some(split) = action.get("weighted_clusters") {
        edits = common_edits(split, scope);
        vec![Variant::always(forward(weighted(split, cx)?))]
    } else if let Some(header) = action.get("cluster_header") {
        let named = clusters_by_header(header, 1, cx)?.into_iter();
        let named = named.map(|(conditions, name)| Variant {
            conditions,
            fields: forward(json!(name)),
        });
        let unknown = Variant::always(json!({"respond": {"status": status}}));
        named.chain([unknown]).collect()
    } else {
        let why = "the route responds with 503, because it names no cluster and Skein runs no \
                   cluster specifier plugins; write a route for each cluster";
        return Err(lost(action, Impact::Routing, why));
    };
    // The most specific level that has mirrors replaces the others.
    let levels = [action, scope.host.field, scope.site.config.field];
    let mut policies = levels.iter().flat_map(|level| {
        let names = ["request_mirror_policies", "request_mirror_policy"].into_iter();
        names.map(move |name| level.list(name))
    });
    for policy in policies.find(|it| !it.is_empty()).unwrap_or_default() {
        variants = with_mirror(variants, policy, cx);
    }
    Ok(Targets { variants, edits })
}

/// The labels that `metadata_match` selects.
fn subset(parent: Field<'_>) -> Value {
    let mut labels = Map::new();
    let namespaces = parent.at("metadata_match.filter_metadata");
    for (namespace, values) in namespaces.map(Field::entries).unwrap_or_default() {
        if namespace != "envoy.lb" {
            values.same();
            continue;
        }
        for (key, value) in values.entries() {
            if value.peek_text().is_some() {
                labels.insert(key.to_owned(), json!(value.text()));
            } else {
                let why = "a label is one string, so this does not select endpoints; use a string";
                value.dropped(Impact::Routing, why);
            }
        }
    }
    Value::Object(labels)
}

fn weighted<'a>(split: Field<'a>, cx: &mut Context<'a, '_>) -> Result<Value, Lost> {
    split.same_all(&["total_weight"]);
    drop_runtime_keys(split, &["runtime_key_prefix"]);
    let why = "each request gets a cluster at random, so a client may alternate between them; \
               match a header or cookie to keep it on one";
    drop_enabled(
        split,
        &["header_name", "use_hash_policy"],
        Impact::Routing,
        why,
    );
    let mut targets = Vec::new();
    for entry in split.list("clusters") {
        let own = [
            "cluster_header",
            "typed_per_filter_config",
            "per_filter_config",
            "host_rewrite_literal",
        ];
        let why = "the route responds with 503, because one of its weighted clusters cannot have \
                   this; set it on the route";
        if drop_enabled(entry, &own, Impact::Routing, why) {
            return Err(Lost);
        }
        let Some(name) = entry.get("name") else {
            entry.invalid("the weighted cluster has no name", "add `name`");
            return Err(Lost);
        };
        targets.push(Target {
            cluster: cx.cluster(name).ok_or(Lost)?,
            subset: subset(entry),
            weight: number(entry, "weight").unwrap_or(0),
        });
    }
    Ok(to_json(targets))
}

/// The edits of the weighted clusters, if they all have the same.
fn common_edits<'a>(split: Field<'a>, scope: &HostScope<'a, '_>) -> Edits<'a> {
    let is_tls = scope.site.filters.downstream.tls;
    let entries = split.list("clusters").into_iter();
    let mut edits: Vec<_> = entries.map(|it| Edits::read(it, is_tls)).collect();
    if edits.windows(2).all(|pair| pair[0].net() == pair[1].net()) {
        return edits.pop().unwrap_or_default();
    }
    let why = "the header edits of single clusters are left out; move them to the `headers` of \
               those Clusters, where they apply to all routes";
    split.differs(Impact::Routing, why);
    Edits::default()
}

/// The shortest form of `to`.
fn to_json(targets: Vec<Target>) -> Value {
    let mut merged: Vec<Target> = Vec::new();
    for target in targets {
        let mut earlier = merged.iter_mut();
        match earlier.find(|it| it.cluster == target.cluster && it.subset == target.subset) {
            Some(earlier) => earlier.weight = earlier.weight.saturating_add(target.weight),
            None => merged.push(target),
        }
    }
    // As a key of the map, `service` would name a Service.
    let is_plain = |it: &Target| it.subset == json!({}) && it.cluster != "service";
    match &merged[..] {
        [only] if is_plain(only) && only.weight > 0 => json!(only.cluster),
        all if all.iter().all(is_plain) => {
            let weights = all.iter().map(|it| (it.cluster.clone(), json!(it.weight)));
            Value::Object(weights.collect())
        }
        all => (all.iter())
            .map(|it| json!({"cluster": it.cluster, "subset": it.subset, "weight": it.weight}))
            .map(without_defaults)
            .collect(),
    }
}

/// The `to` that gives `percent` of the requests to `first`, and the others to `rest`.
pub(super) fn blend(first: &Value, percent: f64, rest: &Value) -> Option<Value> {
    let mut targets = Vec::new();
    for (to, share) in [(first, percent / 100.0), (rest, 1.0 - percent / 100.0)] {
        let weights: Vec<(&String, f64)> = match to {
            Value::String(cluster) => vec![(cluster, 1.0)],
            Value::Object(weights) => (weights.iter())
                .map(|(cluster, weight)| Some((cluster, weight.as_f64()?)))
                .collect::<Option<_>>()?,
            _ => return None,
        };
        let sum: f64 = weights.iter().map(|(_, weight)| weight).sum();
        targets.extend(weights.into_iter().map(|(cluster, weight)| Target {
            cluster: cluster.clone(),
            subset: json!({}),
            weight: (WEIGHT_TOTAL * share * weight / sum).round() as u64,
        }));
    }
    let mut units = [10_000, 1000, 100, 10].into_iter();
    let unit = units.find(|unit| targets.iter().all(|it| it.weight % unit == 0));
    for target in &mut targets {
        target.weight /= unit.unwrap_or(1);
    }
    Some(to_json(targets))
}

/// For each cluster, the condition that the header names it. Each of `routes` will be repeated.
fn clusters_by_header<'a>(
    header: Field<'a>,
    routes: usize,
    cx: &mut Context<'a, '_>,
) -> Result<Vec<(Conditions, String)>, Lost> {
    let name = match header.text().ok_or(Lost)? {
        ":authority" => "host",
        name => name,
    };
    let clusters = cx.cluster_names();
    if routes * (clusters.len() + 1) > VARIANTS_MAX || name.starts_with(':') {
        let why = "this header cannot choose a cluster, so none gets these requests; write a \
                   route with a header condition for each cluster that it may name";
        return Err(lost(header, Impact::Routing, why));
    }
    let why = "this became one route for each cluster in the input; remove those that clients must \
               not choose, and add one for each new cluster";
    header.differs(Impact::Behavior, why);
    let choice = |(value, cluster)| {
        let condition = Condition::Header(Header::new(name, Test::Exact(value)));
        (Conditions::of(condition), cluster)
    };
    Ok(clusters.into_iter().map(choice).collect())
}

fn with_mirror<'a>(
    variants: Vec<Variant>,
    policy: Field<'a>,
    cx: &mut Context<'a, '_>,
) -> Vec<Variant> {
    let why = "Skein decides by itself whether a copy is traced";
    drop_enabled(policy, &["trace_sampled"], Impact::Telemetry, why);
    drop_runtime_keys(policy, &["runtime_key"]);
    let why = "no copies are sent, because Skein cannot edit them; set `headers` on the mirror's \
               Cluster, and add the mirror again";
    let edits = ["request_headers_mutations", "host_rewrite_literal"];
    let percent = policy
        .get("runtime_fraction")
        .map_or(100.0, runtime_percent);
    if drop_enabled(policy, &edits, Impact::Routing, why) || percent == 0.0 {
        policy.same();
        return variants;
    }
    let keeps_host = is_on(policy, "disable_shadow_host_suffix_append");
    let mirrored = |mut variant: Variant, cluster: &str| {
        let mirror =
            json!({"to": cluster, "percent": partial_percent(percent), "keep_host": keeps_host});
        add_mirror(&mut variant.fields, without_defaults(mirror), policy);
        variant
    };
    let Some(header) = enabled(policy, "cluster_header") else {
        let Some(name) = text(policy, "cluster") else {
            return variants;
        };
        let cluster = cx.cluster_named(name, policy);
        return (variants.into_iter().map(|it| mirrored(it, &cluster))).collect();
    };
    let choices = clusters_by_header(header, variants.len(), cx).unwrap_or_default();
    let mut all = Vec::new();
    for variant in variants {
        for (choice, cluster) in &choices {
            if let Overlap::Exactly(conditions) = variant.conditions.and(choice) {
                let fields = variant.fields.clone();
                all.push(mirrored(Variant { conditions, fields }, cluster));
            }
        }
        all.push(variant);
    }
    all
}

fn add_mirror(fields: &mut Value, mirror: Value, policy: Field<'_>) {
    if fields.get("to").is_none() {
        return;
    }
    let mut mirrors = fields["mirror"].as_array().cloned().unwrap_or_default();
    if mirrors.len() == MIRRORS_MAX || mirrors.iter().any(|it| it["to"] == mirror["to"]) {
        let why = "this mirror gets no further copies; a route has at most 4 mirrors, each with \
                   another cluster";
        return policy.differs(Impact::Routing, why);
    }
    mirrors.push(mirror);
    fields["mirror"] = json!(mirrors);
}
