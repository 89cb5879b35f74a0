//! The options of HTTP/1.1 and HTTP/2, which listeners and clusters share.

use std::ops::RangeInclusive;

use serde_json::{Value, json};

use super::read::{Read, compact};
use crate::field::Field;
use crate::finding::Impact::{Behavior, Routing};
use crate::value;

/// Whose connections the options are for.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Side {
    Downstream,
    Upstream,
}

/// Reads `Http1ProtocolOptions`. Returns whether header names should not be in lower case.
pub(super) fn http1(options: Field<'_>, side: Side) -> bool {
    options.same_all(&[
        "use_balsa_parser",
        "allow_custom_methods",
        "ignore_http_11_upgrade",
    ]);
    options.drop_flag(
        "allow_absolute_url",
        false,
        Behavior,
        "absolute URLs are always accepted",
    );
    options.drop_flag(
        "accept_http_10",
        false,
        Behavior,
        "HTTP/1.0 is always accepted",
    );
    options.drop_flag(
        "enable_trailers",
        false,
        Behavior,
        "trailers are always forwarded",
    );
    options.drop_flag(
        "allow_chunked_length",
        true,
        Behavior,
        "requests with both framings are rejected",
    );
    options.drop_flag(
        "send_fully_qualified_url",
        true,
        Routing,
        "upstreams get only the path",
    );
    options.drop_all(&[
        (
            "default_host_for_http_10",
            Behavior,
            "a request without a host gets the listener's address",
        ),
        (
            "override_stream_error_on_invalid_http_message",
            Behavior,
            "an invalid message ends its connection",
        ),
    ]);
    let Some(format) = options.get("header_key_format") else {
        return false;
    };
    format.same();
    if side == Side::Downstream {
        let consequence = "names are in lower case unless the Cluster has `preserve_header_case`";
        format.differs(Behavior, consequence);
    } else if format.has("proper_case_words") {
        format.differs(Behavior, "names keep the case that the client used");
    }
    true
}

/// Reads `Http2ProtocolOptions`. Returns the `connection_keepalive`.
pub(super) fn http2(options: Field<'_>) -> Option<Value> {
    options.same_all(&["allow_connect", "use_oghttp2_codec"]);
    options.drop_flag(
        "allow_metadata",
        true,
        Behavior,
        "METADATA frames are not forwarded",
    );
    options.drop_each(
        &[
            "hpack_table_size",
            "max_outbound_frames",
            "max_outbound_control_frames",
            "max_consecutive_inbound_frames_with_empty_payload",
            "max_inbound_priority_frames_per_stream",
            "max_inbound_window_update_frames_per_data_frame_sent",
            "stream_error_on_invalid_http_messaging",
            "override_stream_error_on_invalid_http_message",
            "custom_settings_parameters",
            "max_metadata_size",
            "enable_huffman_encoding",
            "max_header_field_size_kb",
            "disallow_obs_text",
            "stream_reset_burst",
            "stream_reset_rate",
        ],
        Behavior,
        "this HTTP/2 setting is fixed in Skein",
    );
    let keepalive = options.get("connection_keepalive")?;
    keepalive.drop_each(
        &["interval_jitter", "connection_idle_interval"],
        Behavior,
        "PINGs are sent only at a fixed interval",
    );
    let (interval, timeout) = (
        keepalive.nonzero_time_of("interval"),
        keepalive.nonzero_time_of("timeout"),
    );
    Some(json!({ "interval": interval?, "timeout": timeout? }))
}

/// The `http2` block for `Http2ProtocolOptions`. Envoy's windows are fixed, and Skein's grow up to
/// their limit.
pub(super) fn http2_limits(options: Field<'_>) -> Value {
    options.drop_each(
        &["initial_connection_window_size"],
        Behavior,
        "a connection's window follows those of its streams",
    );
    let within = |name, range: RangeInclusive<u64>| {
        let wanted = options.number_of(name)?;
        let nearest = wanted.clamp(*range.start(), *range.end());
        if nearest != wanted {
            options.drop_each(
                &[name],
                Behavior,
                &format!("the nearest possible value, {nearest}, is used"),
            );
        }
        Some(nearest)
    };
    let window = within("initial_stream_window_size", (64 << 10)..=(32 << 20));
    compact(json!({
        "max_concurrent_streams": within("max_concurrent_streams", 1..=65_536),
        "max_stream_window_size": window.map(value::size),
    }))
}
