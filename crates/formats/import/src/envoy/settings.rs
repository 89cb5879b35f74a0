//! Reads the small messages that routes and HTTP filters share, and validates what they become.

use std::time::Duration;

use base64::Engine;
use base64::engine::general_purpose::{STANDARD_NO_PAD, URL_SAFE_NO_PAD};
use serde_json::{Value, json};

use crate::field::Field;
use crate::finding::Impact;

/// The string at `path`. As in protobuf, an empty one is absent.
pub(super) fn text<'a>(parent: Field<'a>, path: &str) -> Option<&'a str> {
    parent.at(path)?.text().filter(|text| !text.is_empty())
}

pub(super) fn texts<'a>(parent: Field<'a>, path: &str) -> Vec<&'a str> {
    let items = parent.list(path).into_iter();
    items.filter_map(Field::text).collect()
}

pub(super) fn number(parent: Field<'_>, path: &str) -> Option<u64> {
    parent.at(path)?.number()
}

pub(super) fn duration(parent: Field<'_>, path: &str) -> Option<Duration> {
    parent.at(path)?.duration()
}

pub(super) fn is_on(parent: Field<'_>, path: &str) -> bool {
    parent.at(path).and_then(Field::flag) == Some(true)
}

/// The field at `path`, unless it spells out protobuf's default.
pub(super) fn enabled<'a>(parent: Field<'a>, path: &str) -> Option<Field<'a>> {
    let field = parent.at(path)?;
    let is_default = match field.peek_text() {
        Some(text) => ["", "0", "false", "off", "default"].contains(&&*text.to_ascii_lowercase()),
        None => field.is_list() && field.items().is_empty(),
    };
    if is_default {
        field.same();
    }
    (!is_default).then_some(field)
}

/// Drops those of the fields that are [`enabled`], and returns whether there was one.
pub(super) fn drop_enabled(parent: Field<'_>, paths: &[&str], impact: Impact, why: &str) -> bool {
    let fields: Vec<_> = paths.iter().filter_map(|it| enabled(parent, it)).collect();
    fields.iter().for_each(|field| field.dropped(impact, why));
    !fields.is_empty()
}

/// A `FractionalPercent`, from 0 to 100.
pub(super) fn percent(fraction: Field<'_>) -> f64 {
    let denominator = fraction.get("denominator");
    let per_percent = match denominator.and_then(Field::keyword).as_deref() {
        None | Some("HUNDRED" | "0") => 1.0,
        Some("TEN_THOUSAND" | "1") => 100.0,
        Some("MILLION" | "2") => 10_000.0,
        Some(_) => {
            let remedy = "use HUNDRED, TEN_THOUSAND or MILLION";
            denominator
                .unwrap_or(fraction)
                .invalid("unknown denominator", remedy);
            1.0
        }
    };
    (number(fraction, "numerator").unwrap_or(0) as f64 / per_percent).min(100.0)
}

/// The default value of a `RuntimeFractionalPercent`.
pub(super) fn runtime_percent(setting: Field<'_>) -> f64 {
    drop_runtime_keys(setting, &["runtime_key"]);
    setting.get("default_value").map_or(0.0, percent)
}

/// The default value of a `RuntimeFeatureFlag`.
pub(super) fn runtime_flag(setting: Field<'_>) -> bool {
    drop_runtime_keys(setting, &["runtime_key"]);
    setting.get("default_value").and_then(Field::flag) != Some(false)
}

pub(super) fn drop_runtime_keys(parent: Field<'_>, paths: &[&str]) {
    let why = "Skein has no runtime overrides, so the value in this file applies; change it with \
               `skein apply`";
    drop_enabled(parent, paths, Impact::Behavior, why);
}

/// A percentage for a field whose default is 100.
pub(super) fn partial_percent(percent: f64) -> Value {
    match percent {
        100.0.. => Value::Null,
        whole if whole.fract() == 0.0 => json!(whole as u64),
        _ => json!(percent),
    }
}

/// The text of a `DataSource`, if it is in the file itself.
pub(super) fn inline_text(source: Field<'_>) -> Option<String> {
    if let Some(text) = source.get("inline_string") {
        return text.text().map(str::to_owned);
    }
    let encoded = source.get("inline_bytes")?.text()?.trim_end_matches('=');
    let bytes = (STANDARD_NO_PAD.decode(encoded)).or_else(|_| URL_SAFE_NO_PAD.decode(encoded));
    String::from_utf8(bytes.ok()?).ok()
}

/// The code of an `HttpStatus`, which is a number or a name.
pub(super) fn status(status: Field<'_>) -> Option<u64> {
    let code = status.get("code")?;
    let name = code.text()?.replace('_', "").to_ascii_lowercase();
    Some(match &*name {
        "ok" => 200,
        "badrequest" => 400,
        "unauthorized" => 401,
        "forbidden" => 403,
        "notfound" => 404,
        "requesttimeout" => 408,
        "toomanyrequests" => 429,
        "internalservererror" => 500,
        "notimplemented" => 501,
        "badgateway" => 502,
        "serviceunavailable" => 503,
        "gatewaytimeout" => 504,
        _ if name.parse::<u16>().is_ok() => name.parse().ok()?,
        _ => {
            let why = "the default status is used; write this one as a number";
            code.differs(Impact::Behavior, why);
            return None;
        }
    })
}

/// Validates a route with the proxy's own rules. The error has the form `problem; remedy`.
pub(super) fn check_route(route: &Value) -> Result<(), String> {
    let host = json!({"kind": "VirtualHost", "name": "a", "domains": ["*"], "routes": [route]});
    let Err(errors) = proxy_config::parse_documents("", &host.to_string()) else {
        return Ok(());
    };
    let error = errors.first();
    Err(error.map_or_else(String::new, |it| format!("{}; {}", it.message, it.remedy)))
}

/// Validates one field of a route that forwards.
pub(super) fn check_field(name: &str, value: &Value) -> Result<(), String> {
    check_route(&json!({"to": "a", name: value}))
}
