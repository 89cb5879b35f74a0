//! Fault injection. A fault that cannot be converted exactly is left out, never widened.

use serde_json::{Value, json};

use super::filter::Filter;
use crate::envoy::matchers::expr::Expr;
use crate::envoy::matchers::header;
use crate::envoy::matchers::route_match::Alternatives;
use crate::envoy::read::Read;
use crate::envoy::settings::{drop_enabled, drop_runtime_keys, number, partial_percent, percent};
use crate::field::Field;
use crate::finding::Impact;
use crate::value::without_defaults;

pub(super) fn convert(config: Field<'_>) -> Option<Filter> {
    account_for(config);
    let max_active = number(config, "max_active_faults");
    let mut settings = without_defaults(json!({
        "abort": config.get("abort").and_then(abort),
        "delay": config.get("delay").and_then(|it| delay(it, max_active)),
    }));
    let headers = config.list("headers").into_iter();
    let headers = Expr::All(
        headers
            .map(|it| header::read(it, Impact::Behavior))
            .collect(),
    );
    let alternatives = Alternatives::of(config, &headers, Impact::Behavior);
    let why = "the fault is left out, because it cannot be limited to these requests; put it on \
               their routes";
    let limits = ["upstream_cluster", "downstream_nodes"];
    if drop_enabled(config, &limits, Impact::Behavior, why) || settings == json!({}) {
        return None;
    }
    let ([conditions], true) = (&alternatives.list[..], alternatives.is_exact) else {
        config.differs(Impact::Behavior, why);
        return None;
    };
    settings["match"] = conditions.to_json();
    (max_active != Some(0)).then(|| Filter::new("fault", without_defaults(settings)))
}

/// The share of requests. Envoy's default is none, and Skein's is all.
fn share(fault: Field<'_>) -> Option<Value> {
    let share = fault.get("percentage").map(percent);
    let share = share.or_else(|| Some(number(fault, "percent")? as f64));
    let why = "clients cannot ask for a fault with `x-envoy-fault-*` headers; match a header of \
               your own";
    let is_requested = drop_enabled(
        fault,
        &["header_abort", "header_delay"],
        Impact::Behavior,
        why,
    );
    let share = share.filter(|share| *share > 0.0 && !is_requested);
    if share.is_none() && !is_requested {
        let why = "this applies to 0% of the requests, so it is left out; add a `fault` filter to \
                   start it";
        fault.differs(Impact::Behavior, why);
    }
    share.map(partial_percent)
}

fn abort(abort: Field<'_>) -> Option<Value> {
    let why = "the body of the reply is `fault filter abort`";
    drop_enabled(abort, &["response_body"], Impact::Behavior, why);
    let (status, grpc_status) = (number(abort, "http_status"), number(abort, "grpc_status"));
    let abort = json!({"status": status, "grpc_status": grpc_status, "percent": share(abort)?});
    Some(without_defaults(abort))
}

fn delay(delay: Field<'_>, max_active: Option<u64>) -> Option<Value> {
    delay.same_all(&["type"]);
    let duration = delay.nonzero_time_of("fixed_delay");
    let percent = share(delay)?;
    let delay = json!({"duration": duration?, "percent": percent, "max_active": max_active});
    Some(without_defaults(delay))
}

fn account_for(config: Field<'_>) {
    config.same_all(&["disable_downstream_cluster_stats", "filter_metadata"]);
    let why = "responses are not slowed down; use a `delay`";
    drop_enabled(config, &["response_rate_limit"], Impact::Behavior, why);
    let keys = [
        "delay_percent_runtime",
        "abort_percent_runtime",
        "delay_duration_runtime",
        "abort_http_status_runtime",
        "abort_grpc_status_runtime",
        "max_active_faults_runtime",
        "response_rate_limit_percent_runtime",
    ];
    drop_runtime_keys(config, &keys);
}
