//! `fault`. It protects nothing, so one that Envoy cannot express is left out.

use std::time::UNIX_EPOCH;

use proxy_config::filter::fault::{Abort, Delay, Fault};
use proxy_config::{Conditions, PathCondition};
use serde_json::{Value, json};

use super::step::Step;
use crate::context::{Context, Place, Refusal};
use crate::json::{duration, fraction, merged};
use crate::matching::{grpc_matcher, header_matchers, require_any_client};
use crate::regex;

pub(super) fn steps(settings: &Fault, at: &Place, cx: &mut Context<'_>) -> Vec<Step> {
    let matchers = match (settings.expires_at(UNIX_EPOCH), &settings.conditions) {
        (Some(_), _) => Err(Refusal::new("", "Envoy cannot end a fault at a set time")),
        (None, Some(conditions)) => matchers(conditions),
        (None, None) => Ok(Vec::new()),
    };
    let matchers = match matchers {
        Ok(matchers) => matchers,
        Err(refusal) => {
            let consequence = format!("{}; it injects no fault", refusal.reason);
            cx.differs(at.clone(), &consequence);
            return Vec::new();
        }
    };
    let step = |fields: Value, extra: Option<Value>| {
        let headers: Value = matchers.iter().cloned().chain(extra).collect();
        let fields = merged(fields, json!({"headers": headers}));
        Step::new("fault", "HTTPFault", json!({})).with_route("HTTPFault", fields)
    };
    let mut steps = Vec::new();
    if let Some(Delay {
        duration: time,
        percent,
        max_active,
    }) = &settings.delay
    {
        let delay = json!({"fixed_delay": duration(*time), "percentage": fraction(*percent)});
        let fields = json!({"delay": delay, "max_active_faults": max_active});
        steps.push(step(fields, None));
    }
    if let Some(Abort {
        status,
        grpc_status,
        percent,
    }) = &settings.abort
    {
        let abort = |field: &str, code: u16| json!({"abort": {field: code, "percentage": fraction(*percent)}});
        let not_grpc = grpc_status.map(|code| {
            let call = Some(grpc_matcher());
            steps.push(step(abort("grpc_status", code.number()), call));
            let inverted = json!({"invert_match": true, "treat_missing_header_as_empty": true});
            merged(grpc_matcher(), inverted)
        });
        steps.push(step(abort("http_status", *status), not_grpc));
    }
    steps
}

/// The fault filter matches only headers, and `:path` includes the query.
fn matchers(conditions: &Conditions) -> Result<Vec<Value>, Refusal> {
    require_any_client(conditions)?;
    let path = match (&conditions.path, conditions.query.is_empty()) {
        (PathCondition::Any, true) => return header_matchers(conditions),
        (PathCondition::Exact(path), true) => format!(r"{}(\?.*)?", regex::escape(path)),
        (PathCondition::Prefix(prefix), true) => {
            format!("{}([/?].*)?", regex::escape(prefix.trim_end_matches('/')))
        }
        _ => {
            let reason = "Envoy's fault filter cannot match a query, or a path by a pattern";
            return Err(Refusal::new("", reason));
        }
    };
    let mut matchers = header_matchers(conditions)?;
    matchers.push(json!({"name": ":path", "string_match": regex::matcher(&path)}));
    Ok(matchers)
}
