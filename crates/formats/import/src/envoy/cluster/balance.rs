//! Load balancing: the policy, its parameters, and subsets.

use serde_json::{Value, json};

use super::endpoints::label_map;
use crate::envoy::extension::Extension;
use crate::envoy::read::{Read, compact, extend, push_new, whole_percent};
use crate::field::Field;
use crate::finding::Impact::{Behavior, Routing};

const RING_SIZE_MAX: u64 = 1 << 20;

/// Skein's name of each policy, and its type as an extension.
const POLICIES: [(&str, &str); 5] = [
    ("round_robin", "RoundRobin"),
    ("least_request", "LeastRequest"),
    ("random", "Random"),
    ("ring_hash", "RingHash"),
    ("maglev", "Maglev"),
];

/// The fields of a Cluster that concern balancing.
pub(super) fn convert(cluster: Field<'_>) -> Value {
    let (policy, config) = policy(cluster);
    // Envoy ignores the parameters of the other policies too.
    let others = POLICIES.iter().filter(|(name, _)| *name != policy);
    others.for_each(|(name, _)| cluster.same_all(&[&format!("{name}_lb_config")]));
    let mut settings = json!({ "balance": (policy != "least_request").then_some(policy) });
    if let Some(config) = config {
        extend(&mut settings, parameters(config, policy));
    }
    if let Some(common) = cluster.get("common_lb_config") {
        extend(&mut settings, common_settings(common, policy));
    }
    extend(
        &mut settings,
        json!({ "subsets": cluster.get("lb_subset_config").map(subsets) }),
    );
    settings
}

fn policy(cluster: Field<'_>) -> (&'static str, Option<Field<'_>>) {
    let keyword = cluster.keyword_of("lb_policy");
    if let Some(list) = cluster.get("load_balancing_policy") {
        // The first policy that is known applies.
        let mut chosen = None;
        for entry in list.list("policies") {
            let extension = entry.get("typed_extension_config").map(Extension::of);
            let known = extension.and_then(|it| {
                let (name, _) = POLICIES.iter().find(|(name, kind)| it.is(kind, name))?;
                Some((*name, it.config))
            });
            match (chosen, known) {
                (Some(_), _) => entry.same(),
                (None, Some(_)) => chosen = known,
                (None, None) => entry.dropped(
                    Routing,
                    "this policy is not supported, so the next one or round robin applies",
                ),
            }
        }
        return chosen.unwrap_or(("round_robin", None));
    }
    let keyword = keyword.unwrap_or_else(|| "ROUND_ROBIN".to_owned());
    let known = POLICIES
        .iter()
        .find(|(name, _)| name.eq_ignore_ascii_case(&keyword));
    if known.is_none() {
        cluster.drop_each(
            &["lb_policy"],
            Routing,
            "this policy is not supported, so round robin applies",
        );
    }
    let name = known.map_or("round_robin", |(name, _)| name);
    (name, cluster.get(&format!("{name}_lb_config")))
}

fn parameters(config: Field<'_>, policy: &str) -> Value {
    config.drop_each(
        &[
            "choice_count",
            "active_request_bias",
            "enable_full_scan",
            "selection_method",
        ],
        Behavior,
        "the less busy of two random endpoints is chosen",
    );
    config.drop_each(
        &[
            "hash_function",
            "maximum_ring_size",
            "table_size",
            "use_hostname_for_hashing",
        ],
        Behavior,
        "Skein hashes in its own way, so keys move to other endpoints once",
    );
    config.same_all(&["locality_weighted_lb_config"]);
    config.drop_all(&[(
        "locality_lb_config.zone_aware_lb_config",
        Behavior,
        "zones are ignored; set `prefer_zone` to keep traffic in the node's zone",
    )]);
    let hashing = config.get("consistent_hashing_lb_config").unwrap_or(config);
    let ring_size = config.number_of("minimum_ring_size");
    json!({
        "minimum_ring_size": ring_size.map(|it| it.clamp(1, RING_SIZE_MAX)),
        "hash_balance_factor": balance_factor(hashing, policy),
        "slow_start": config.get("slow_start_config").and_then(slow_start),
    })
}

fn balance_factor(config: Field<'_>, policy: &str) -> Option<u64> {
    let factor = config.number_of("hash_balance_factor")?;
    matches!(policy, "ring_hash" | "maglev").then(|| factor.clamp(100, 10_000))
}

fn slow_start(config: Field<'_>) -> Option<Value> {
    let aggression = config.get("aggression").and_then(|field| {
        field.same_all(&["runtime_key"]);
        let exact = field.get("default_value")?.float()?;
        let rounded = exact.round().clamp(1.0, 100.0);
        if rounded != exact {
            field.differs(Behavior, "the nearest whole number from 1 to 100 is used");
        }
        Some(rounded as u64)
    });
    let minimum = config.get("min_weight_percent").and_then(whole_percent);
    Some(json!({
        "window": config.nonzero_time_of("slow_start_window")?,
        "aggression": aggression,
        "min_weight_percent": minimum.map(|it| it.max(1)),
    }))
}

fn common_settings(common: Field<'_>, policy: &str) -> Value {
    common.same_all(&[
        "update_merge_window",
        "ignore_new_hosts_until_first_hc",
        "override_host_status",
    ]);
    common.drop_flag(
        "close_connections_on_host_set_change",
        true,
        Behavior,
        "open connections continue",
    );
    common.drop_all(&[
        (
            "zone_aware_lb_config",
            Behavior,
            "zones are ignored; set `prefer_zone` to keep traffic in the node's zone",
        ),
        (
            "consistent_hashing_lb_config.use_hostname_for_hashing",
            Behavior,
            "endpoints are hashed by their addresses",
        ),
    ]);
    let hashing = common.get("consistent_hashing_lb_config");
    json!({
        "panic_threshold": common.get("healthy_panic_threshold").and_then(whole_percent),
        "hash_balance_factor": hashing.and_then(|it| balance_factor(it, policy)),
    })
}

fn subsets(config: Field<'_>) -> Value {
    for name in [
        "locality_weight_aware",
        "scale_locality_weight",
        "panic_mode_any",
    ] {
        config.drop_flag(
            name,
            true,
            Behavior,
            "a subset is balanced like the whole cluster",
        );
    }
    config.drop_flag("list_as_any", true, Routing, "a label is a single value");
    if config.keyword_of("metadata_fallback_policy").as_deref() == Some("FALLBACK_LIST") {
        config.drop_each(
            &["metadata_fallback_policy"],
            Routing,
            "only `subsets.fallback` applies",
        );
    }
    let policy = config
        .keyword_of("fallback_policy")
        .unwrap_or_else(|| "NO_FALLBACK".to_owned());
    let mut keys = Vec::new();
    for selector in config.list("subset_selectors") {
        selector.same_all(&["single_host_per_subset", "fallback_keys_subset"]);
        if selector
            .keyword_of("fallback_policy")
            .is_some_and(|it| it != "NOT_DEFINED" && it != policy)
        {
            selector.drop_each(
                &["fallback_policy"],
                Routing,
                "the cluster's fallback applies instead",
            );
        }
        let mut names: Vec<_> = selector
            .list("keys")
            .into_iter()
            .filter_map(Field::text)
            .collect();
        names.sort_unstable();
        names.dedup();
        push_new(&mut keys, names);
    }
    let default = config
        .get("default_subset")
        .map(label_map)
        .unwrap_or_default();
    let fallback = match policy.as_str() {
        "DEFAULT_SUBSET" if !default.is_empty() => Some("default"),
        "DEFAULT_SUBSET" | "ANY_ENDPOINT" => Some("any"),
        _ => None,
    };
    keys.retain(|names| !names.is_empty());
    // Without selectors, Envoy does not use subsets at all.
    if keys.is_empty() {
        return Value::Null;
    }
    let default = (fallback == Some("default")).then_some(default);
    compact(json!({ "keys": keys, "fallback": fallback, "default": default }))
}
