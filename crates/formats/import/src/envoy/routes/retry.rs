//! Retry and hedge policies. Unlike Skein, Envoy retries nothing by default, and once it is asked
//! to, it retries every method.

use std::time::Duration;

use proxy_config::resource::RetryCondition;
use serde_json::{Value, json};

use crate::envoy::extension::Extension;
use crate::envoy::matchers::header;
use crate::envoy::read::Read;
use crate::envoy::settings::{check_field, drop_enabled, duration, is_on, number, text};
use crate::field::Field;
use crate::finding::Impact;
use crate::value::{self, unique, without_defaults};

const RETRIES_MAX: u64 = 10;
/// Envoy's default for the longest wait that a response may ask for.
const RETRY_AFTER_DEFAULT: Duration = Duration::from_secs(300);
/// The conditions under which the upstream cannot have acted on the request.
const BEFORE_REQUEST: [&str; 3] = ["connect-failure", "refused-stream", "reset-before-request"];
/// The conditions that include a per-try timeout.
const ON_TIMEOUT: [&str; 3] = ["reset", "5xx", "gateway-error"];

/// The `retry` of a route. Each of its policies replaces that of the virtual host.
pub(super) fn convert(action: Field<'_>, host: Field<'_>) -> Value {
    let inherited = |name| action.get(name).or_else(|| host.get(name));
    let hedges = inherited("hedge_policy").is_some_and(|policy| {
        // Envoy does not implement these two.
        policy.same_all(&["initial_requests", "additional_request_chance"]);
        is_on(policy, "hedge_on_per_try_timeout")
    });
    let never = json!({"times": 0});
    if let Some(extension) = inherited("retry_policy_typed_config") {
        let why = "this extension does not decide on retries; write its policy as `retry`";
        extension.dropped(Impact::Behavior, why);
    }
    let Some(policy) = inherited("retry_policy") else {
        return never;
    };
    let retry = settings(policy, hedges);
    if let Err(error) = check_field("retry", &retry) {
        let why = format!("requests are not retried, because Skein rejects the policy: {error}");
        policy.differs(Impact::Routing, &why);
        return never;
    }
    retry
}

fn settings(policy: Field<'_>, hedges: bool) -> Value {
    account_for_policy(policy);
    let codes = policy.list("retriable_status_codes").into_iter();
    let mut codes = unique(codes.filter_map(Field::number));
    let mut headers = retriable_headers(policy);
    let mut when = conditions(policy);
    // Skein rejects a list without its condition and a condition without its list.
    when.retain(|name| *name != "retriable-status-codes" || !codes.is_empty());
    when.retain(|name| *name != "retriable-headers" || !headers.is_empty());
    codes.retain(|_| when.contains(&"retriable-status-codes"));
    headers.retain(|_| when.contains(&"retriable-headers"));

    let per_try_timeout = policy.nonzero_time_of("per_try_timeout");
    let hedges = hedges && per_try_timeout.is_some();
    if hedges && !when.is_empty() && !when.iter().any(|name| ON_TIMEOUT.contains(name)) {
        let why = "hedging needs the condition `reset`, so resets are retried too";
        policy.differs(Impact::Behavior, why);
        when.push("reset");
    }
    let times = number(policy, "num_retries").unwrap_or(1);
    if times > RETRIES_MAX {
        policy.differs(Impact::Behavior, "Skein retries at most 10 times");
    }
    let why = "all requests with an idempotent method are retried, and no others; to retry others, \
               give them a route with `non_idempotent: true`";
    let is_selective = drop_enabled(
        policy,
        &["retriable_request_headers"],
        Impact::Behavior,
        why,
    );
    let back_off = without_defaults(json!({
        "base": duration(policy, "retry_back_off.base_interval").map(value::duration),
        "max": duration(policy, "retry_back_off.max_interval").map(value::duration),
    }));
    let retry_after = policy
        .get("rate_limited_retry_back_off")
        .and_then(retry_after);
    if when.is_empty() || times == 0 {
        return without_defaults(json!({"times": 0, "per_try_timeout": per_try_timeout}));
    }
    without_defaults(json!({
        "when": when,
        "times": times.min(RETRIES_MAX),
        "per_try_timeout": per_try_timeout,
        "status_codes": codes,
        "headers": headers,
        "back_off": back_off,
        "retry_after": retry_after,
        "non_idempotent": !is_selective && !when.iter().all(|it| BEFORE_REQUEST.contains(it)),
        "hedge": hedges,
    }))
}

fn conditions(policy: Field<'_>) -> Vec<&str> {
    let names = text(policy, "retry_on").unwrap_or_default().split(',');
    let mut names = unique(names.map(str::trim).filter(|name| !name.is_empty()));
    names.retain(|name| {
        let is_known = serde_json::from_value::<RetryCondition>(json!(name)).is_ok();
        if !is_known {
            let why = format!("Skein has no retry condition {name:?}, so it is left out");
            policy.differs(Impact::Behavior, &why);
        }
        is_known
    });
    names
}

fn retriable_headers(policy: Field<'_>) -> Vec<Value> {
    let convert = |field: Field<'_>| {
        let header = header::parse(field).filter(|it| !it.name.starts_with(':'));
        if header.is_none() {
            let why = "such responses are not retried; match a header, or use `status_codes`";
            field.dropped(Impact::Behavior, why);
        }
        Some(header?.to_json())
    };
    let fields = policy.list("retriable_headers").into_iter();
    fields.filter_map(convert).collect()
}

fn retry_after(back_off: Field<'_>) -> Option<String> {
    let longest = duration(back_off, "max_interval").unwrap_or(RETRY_AFTER_DEFAULT);
    let mut is_used = false;
    for header in back_off.list("reset_headers") {
        let name = text(header, "name").unwrap_or_default();
        let format = header.keyword_of("format");
        if name.eq_ignore_ascii_case("retry-after")
            && matches!(format.as_deref(), None | Some("SECONDS" | "0"))
        {
            is_used = true;
        } else {
            let why = "only `retry-after`, in seconds, sets the delay before a retry";
            header.differs(Impact::Behavior, why);
        }
    }
    is_used.then(|| value::duration(longest))
}

fn account_for_policy(policy: Field<'_>) {
    policy.same_all(&["host_selection_retry_max_attempts"]);
    for predicate in policy.list("retry_host_predicate") {
        match Extension::of(predicate).is("PreviousHostsPredicate", "previous_hosts") {
            true => predicate.same(),
            false => predicate.dropped(Impact::Routing, "a retry may go to these endpoints too"),
        }
    }
    let choices = [
        "retry_priority",
        "retry_options_predicates",
        "refresh_cluster_on_retry",
    ];
    let why = "a retry goes to another endpoint of the same cluster, by its usual priorities";
    drop_enabled(policy, &choices, Impact::Behavior, why);
    let why = "only the route's `idle_timeout` applies, and it starts no retry";
    drop_enabled(policy, &["per_try_idle_timeout"], Impact::Behavior, why);
}
