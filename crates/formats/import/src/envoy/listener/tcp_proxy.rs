//! The `TcpProxy` filter: its targets and its timeout.

use serde_json::{Value, json};

use crate::envoy::access_log;
use crate::envoy::cluster::subset_labels;
use crate::envoy::context::Context;
use crate::envoy::read::{Lost, Read, compact, lost};
use crate::field::Field;
use crate::finding::Impact::{Behavior, Routing};

/// A `TcpProxy` filter.
pub(super) struct TcpProxy {
    pub(super) to: Value,
    pub(super) idle_timeout: Option<String>,
}

impl TcpProxy {
    pub(super) fn of<'a>(config: Field<'a>, cx: &mut Context<'a, '_>) -> Result<Self, Lost> {
        config.same_all(&[
            "stat_prefix",
            "check_drain_close",
            "proxy_protocol_tlv_merge_policy",
        ]);
        config.drop_each(
            &[
                "max_connect_attempts",
                "backoff_options",
                "upstream_connect_mode",
                "max_early_data_bytes",
                "on_demand",
            ],
            Behavior,
            "how a TCP listener connects cannot be configured",
        );
        config.drop_each(
            &[
                "downstream_idle_timeout",
                "upstream_idle_timeout",
                "max_downstream_connection_duration",
                "max_downstream_connection_duration_jitter_percentage",
            ],
            Behavior,
            "a connection stays open until `idle_timeout` passes without traffic",
        );
        config.drop_all(&[("proxy_protocol_tlvs", Routing, "upstreams get no TLVs")]);
        config.list("hash_policy").into_iter().for_each(hash_policy);
        let consequence =
            "TCP cannot be tunneled over HTTP, so the chain's connections are refused";
        if config.lacks_support(&["tunneling_config"], Routing, consequence) {
            return Err(Lost);
        }
        access_log::convert(config, cx);
        Ok(Self {
            to: targets(config, cx)?,
            idle_timeout: config.time_of("idle_timeout"),
        })
    }
}

/// Reads a hash policy of a TCP or UDP proxy.
pub(super) fn hash_policy(policy: Field<'_>) {
    if policy.has("source_ip") {
        policy.same();
    } else {
        policy.dropped(Routing, "the client's address is hashed instead");
    }
}

fn targets<'a>(config: Field<'a>, cx: &mut Context<'a, '_>) -> Result<Value, Lost> {
    let shared = config
        .get("metadata_match")
        .map(subset_labels)
        .unwrap_or_default();
    if let Some(cluster) = config.get("cluster").and_then(|name| cx.cluster(name)) {
        return Ok(match shared.is_empty() {
            true => json!(cluster),
            false => json!([{ "cluster": cluster, "subset": shared }]),
        });
    }
    let mut targets = Vec::new();
    for entry in config.list("weighted_clusters.clusters") {
        let mut subset = shared.clone();
        subset.extend(
            entry
                .get("metadata_match")
                .map(subset_labels)
                .unwrap_or_default(),
        );
        let cluster = entry.get("name").and_then(|name| cx.cluster(name));
        let weight = entry.number_of("weight").unwrap_or(1);
        targets.push(compact(
            json!({ "cluster": cluster, "subset": subset, "weight": weight }),
        ));
    }
    if targets.is_empty() {
        return Err(lost(
            config,
            Routing,
            "no cluster is set, so the chain's connections are refused",
        ));
    }
    Ok(json!(targets))
}
