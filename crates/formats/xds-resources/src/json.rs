//! Envoy's JSON form of common values. A null stands for a field that is not set.

use std::net::SocketAddr;
use std::time::Duration;

use proxy_config::Network;
use proxy_config::compiled::{ConnectionKeepalive, Http2Options, Labels, Percent};
use serde_json::{Map, Value, json};

use crate::resource::content_hash;

/// The longest duration that Envoy accepts, rounded down: 100 years.
const DURATION_MAX: Duration = Duration::from_secs(100 * 365 * 86_400);

/// Formats a config in Envoy's JSON form as YAML.
pub fn to_yaml(config: &Value) -> String {
    serde_saphyr::to_string(config).expect("every JSON value has a YAML form")
}

/// An `Any` with a message of the type `envoy.NAME`.
pub(crate) fn typed(name: &str, fields: Value) -> Value {
    merged(
        json!({"@type": format!("type.googleapis.com/envoy.{name}")}),
        fields,
    )
}

/// A named extension with a message of the type `envoy.extensions.KIND`.
pub(crate) fn extension(name: &str, kind: &str, fields: Value) -> Value {
    json!({"name": name, "typed_config": typed(&format!("extensions.{kind}"), fields)})
}

/// The fields of two objects.
pub(crate) fn merged(mut first: Value, second: Value) -> Value {
    if let (Value::Object(first), Value::Object(second)) = (&mut first, second) {
        first.extend(second);
    }
    first
}

/// A boolean that is left out when it is false.
pub(crate) fn flag(is_set: bool) -> Option<bool> {
    is_set.then_some(true)
}

/// A map that is left out when it is empty.
pub(crate) fn unless_empty(map: Map<String, Value>) -> Option<Value> {
    (!map.is_empty()).then_some(Value::Object(map))
}

/// Envoy counts in milliseconds, and would read a shorter time as "disabled".
pub(crate) fn duration(time: Duration) -> String {
    let millis = time.min(DURATION_MAX).as_nanos().div_ceil(1_000_000);
    match millis % 1000 {
        0 => format!("{}s", millis / 1000),
        fraction => format!("{}.{fraction:03}s", millis / 1000),
    }
}

pub(crate) fn fraction(share: Percent) -> Value {
    json!({"numerator": share.millionths(), "denominator": "MILLION"})
}

pub(crate) fn socket_address(address: SocketAddr) -> Value {
    json!({"socket_address": {"address": address.ip().to_string(), "port_value": address.port()}})
}

pub(crate) fn cidr(network: &Network) -> Value {
    let address = network.first_address().to_string();
    json!({"address_prefix": address, "prefix_len": network.prefix_len()})
}

/// The metadata by which the subset load balancer selects endpoints.
pub(crate) fn subset_metadata(labels: &Labels) -> Value {
    json!({"filter_metadata": {"envoy.lb": label_map(labels)}})
}

pub(crate) fn label_map(labels: &Labels) -> Value {
    let entry = |name: &str| (name.to_owned(), json!(labels.value(name).map(|it| &**it)));
    Value::Object(labels.names().map(|name| entry(name)).collect())
}

fn keepalive(settings: ConnectionKeepalive) -> Value {
    let ConnectionKeepalive { interval, timeout } = settings;
    json!({"interval": duration(interval), "timeout": duration(timeout)})
}

/// The config source that stands for the client's ADS stream.
pub(crate) fn ads() -> Value {
    json!({"ads": {}, "resource_api_version": "V3"})
}

/// A suffix that makes a name change with its content.
pub(crate) fn fingerprint(content: &Value) -> String {
    format!("{:016x}", content_hash(content.to_string().as_bytes()))
}

/// Removes nulls and empty lists at any depth.
pub(crate) fn prune(value: &mut Value) {
    match value {
        Value::Array(items) => {
            items.retain(|item| !item.is_null());
            items.iter_mut().for_each(prune);
        }
        Value::Object(fields) => {
            fields.values_mut().for_each(prune);
            fields.retain(|_, it| !it.is_null() && !it.as_array().is_some_and(Vec::is_empty));
        }
        _ => {}
    }
}

/// `Http2ProtocolOptions`.
pub(crate) fn http2_options(options: Http2Options, pings: Option<ConnectionKeepalive>) -> Value {
    let Http2Options {
        max_concurrent_streams,
        // Envoy's windows do not grow, so they start at the limit.
        initial_stream_window: _,
        max_stream_window,
    } = options;
    json!({
        "max_concurrent_streams": max_concurrent_streams,
        "initial_stream_window_size": max_stream_window,
        "allow_connect": true,
        "connection_keepalive": pings.map(keepalive),
    })
}
