//! `rate_limit`, as a local rate limit.

use std::time::Duration;

use proxy_config::filter::rate_limit::{KeyPart, RateLimit, RateLimitScope, RequestRate};
use serde_json::{Value, json};

use super::step::{JWT_METADATA, Step, claim_path};
use crate::context::{Context, Place, Refusal};
use crate::json::duration;
use crate::matching::header_name;

/// Envoy rejects a shorter `fill_interval`.
const FILL_INTERVAL_MIN: Duration = Duration::from_millis(50);

/// As in Skein. Envoy's default is 20.
const BUCKETS_MAX: u32 = 262_144;

pub(super) fn steps(
    settings: &RateLimit,
    at: &Place,
    cx: &mut Context<'_>,
) -> Result<Vec<Step>, Refusal> {
    match only_rate(settings) {
        Ok(rate) => Ok(vec![step(settings, rate, at, cx)]),
        Err(refusal) if settings.dry_run => {
            cx.differs(
                at.clone(),
                &format!("{}; the dry run is left out", refusal.reason),
            );
            Ok(Vec::new())
        }
        Err(refusal) => Err(refusal),
    }
}

/// The rate, if Envoy can enforce all that the filter does with it.
fn only_rate(settings: &RateLimit) -> Result<RequestRate, Refusal> {
    if settings.scope == RateLimitScope::Mesh && !settings.dry_run {
        let reason = "Envoy cannot share a limit with the mesh, only apply one with `scope: node`";
        return Err(Refusal::new("scope", reason));
    }
    if !settings.plans.is_empty() {
        return Err(Refusal::new("plans", "plans are not translated for Envoy"));
    }
    if settings.by.contains(&KeyPart::User) {
        return Err(Refusal::new("by", "Envoy has no `user` key; use a claim"));
    }
    let rate = settings
        .quota
        .rate
        .filter(|_| settings.quota.concurrent.is_none());
    rate.ok_or_else(|| {
        Refusal::new(
            "concurrent",
            "Envoy cannot limit concurrent requests by key",
        )
    })
}

fn step(settings: &RateLimit, rate: RequestRate, at: &Place, cx: &mut Context<'_>) -> Step {
    let RateLimit {
        quota: _,
        by,
        scope: _,
        dry_run,
        exempt,
        plans: _,
        headers,
    } = settings;
    let RequestRate {
        requests,
        per,
        burst,
    } = rate;
    if !exempt.networks().is_empty() {
        cx.differs(at.field("exempt"), "Envoy limits these addresses too");
    }
    if *headers {
        cx.differs(at.field("headers"), "Envoy sends no `RateLimit-*` headers");
    }
    let scale = FILL_INTERVAL_MIN.as_nanos().div_ceil(per.as_nanos()) as u32;
    let bucket = json!({
        "max_tokens": burst,
        "tokens_per_fill": requests.saturating_mul(scale),
        "fill_interval": duration(per * scale),
    });
    if by.contains(&KeyPart::Route) {
        cx.differs(at.field("by"), "in Envoy, the routes share their buckets");
    }
    let (actions, entries): (Vec<_>, Vec<_>) = by.iter().filter_map(key_part).unzip();
    let is_keyed = !actions.is_empty();
    let share = |percent: u32| json!({"default_value": {"numerator": percent}});
    let common = json!({"stat_prefix": "rate_limit"});
    let fields = json!({
        "stat_prefix": "rate_limit",
        "filter_enabled": share(100),
        "filter_enforced": share(if *dry_run { 0 } else { 100 }),
        "rate_limited_as_resource_exhausted": true,
        // As in Skein, the requests without a key share one bucket.
        "token_bucket": bucket,
        "always_consume_default_token_bucket": is_keyed.then_some(false),
        "rate_limits": is_keyed.then(|| json!([{"actions": actions}])),
        "descriptors": is_keyed.then(|| json!([{"entries": entries, "token_bucket": bucket}])),
        "max_dynamic_descriptors": is_keyed.then_some(BUCKETS_MAX),
    });
    Step::new("local_ratelimit", "LocalRateLimit", common).with_route("LocalRateLimit", fields)
}

/// The action that reads a part of the key, and the descriptor entry that accepts any value of it.
fn key_part(part: &KeyPart) -> Option<(Value, Value)> {
    let (action, key) = match part {
        KeyPart::Route | KeyPart::User => return None,
        KeyPart::ClientIp => (
            json!({"masked_remote_address": {"v6_prefix_mask_len": 64}}),
            "masked_remote_address",
        ),
        KeyPart::Header(name) => {
            let name = header_name(name.as_str());
            let action = json!({"header_name": name, "descriptor_key": name});
            (json!({"request_headers": action}), name)
        }
        KeyPart::Claim(name) => {
            let key = json!({"key": JWT_METADATA, "path": claim_path(name.split('.'))});
            let action = json!({"descriptor_key": name, "metadata_key": key});
            (json!({"metadata": action}), &**name)
        }
    };
    Some((action, json!({"key": key})))
}
