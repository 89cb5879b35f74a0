//! Envoy's local rate limit, which is one token bucket for each place where it is configured.

use serde_json::json;

use super::filter::Filter;
use crate::envoy::read::Read;
use crate::envoy::settings::{drop_enabled, enabled, number, runtime_percent, status};
use crate::field::Field;
use crate::finding::Impact;
use crate::value::without_defaults;

pub(super) fn convert(config: Field<'_>) -> Option<Filter> {
    account_for(config);
    let share = |name| {
        let share = config.get(name).map_or(0.0, runtime_percent);
        if share > 0.0 && share < 100.0 {
            let why = "the limit applies to all requests, not to a share; use `dry_run` to try it";
            config.differs(Impact::Behavior, why);
        }
        share
    };
    let (is_enabled, is_enforced) = (
        share("filter_enabled") > 0.0,
        share("filter_enforced") > 0.0,
    );
    let per_connection = enabled(config, "local_rate_limit_per_downstream_connection");
    if let Some(field) = per_connection {
        let why = "each client address has a bucket, instead of each connection";
        field.dropped(Impact::Behavior, why);
    }
    let headers = enabled(config, "enable_x_ratelimit_headers");
    if let Some(field) = headers {
        field.dropped(
            Impact::Behavior,
            "the headers are named `ratelimit-*`, without `x-`",
        );
    }
    config.same_all(&["local_cluster_rate_limit"]);
    let bucket = config.get("token_bucket")?;
    let requests = number(bucket, "tokens_per_fill").unwrap_or(1);
    let settings = without_defaults(json!({
        "requests": requests,
        "per": bucket.time_of("fill_interval"),
        "burst": Some(number(bucket, "max_tokens").unwrap_or(0)).filter(|it| *it != requests),
        "by": per_connection.map(|_| "client_ip"),
        "scope": config.has("local_cluster_rate_limit").then_some("mesh"),
        "dry_run": !is_enforced,
        "headers": headers.is_some(),
    }));
    if !is_enabled {
        let why = "`filter_enabled` is 0%, as by default, so Envoy does not apply this limit and \
                   it is left out";
        bucket.differs(Impact::Behavior, why);
        return None;
    }
    Some(Filter {
        bucket: Some(format!("{bucket:?}")),
        ..Filter::new("rate_limit", settings)
    })
}

fn account_for(config: Field<'_>) {
    config.same_all(&[
        "stat_prefix",
        "stage",
        "vh_rate_limits",
        "rate_limits",
        "always_consume_default_token_bucket",
        "max_dynamic_descriptors",
        "enable_retry_after_header",
    ]);
    let why = "only the default bucket applies; add a `rate_limit` with `by` to the routes that \
               need another";
    drop_enabled(config, &["descriptors"], Impact::Security, why);
    let headers = [
        "response_headers_to_add",
        "request_headers_to_add_when_not_enforced",
    ];
    let why = "these headers are not added; a rejection has `retry-after`";
    drop_enabled(config, &headers, Impact::Behavior, why);
    let why = "the gRPC status of a call over the limit cannot be configured";
    drop_enabled(
        config,
        &["rate_limited_as_resource_exhausted"],
        Impact::Behavior,
        why,
    );
    if let Some(field) = config.get("status")
        && status(field).is_some_and(|code| code != 429)
    {
        field.differs(Impact::Behavior, "a request over the limit gets a 429");
    }
}
