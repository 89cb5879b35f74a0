//! The HTTP connection manager, apart from its routes and filters.

use proxy_config::HeaderText;
use serde_json::{Value, json};

use super::trust::Trust;
use crate::envoy::context::Context;
use crate::envoy::http_options::{self, Side};
use crate::envoy::read::{Lost, Read, compact, extend, parses};
use crate::envoy::{access_log, tracing};
use crate::field::Field;
use crate::finding::Impact::{Behavior, Routing, Security, Telemetry};

pub(super) struct Manager<'a> {
    pub(super) field: Field<'a>,
    trust: Trust,
    pub(super) is_http1_only: bool,
    /// The `x_forwarded_client_cert`, unless it is the default.
    pub(super) forwards_client_cert: Option<&'static str>,
    escaped_slashes: &'static str,
    timeouts: Value,
}

impl<'a> Manager<'a> {
    /// `checks_peer` is whether the chain has rules on the address of the connection.
    pub(super) fn of(
        field: Field<'a>,
        checks_peer: bool,
        cx: &mut Context<'a, '_>,
    ) -> Result<Self, Lost> {
        let trust = Trust::of(field, checks_peer)?;
        let codec = field.keyword_of("codec_type");
        if matches!(codec.as_deref(), Some("HTTP1" | "HTTP2")) {
            field.drop_each(
                &["codec_type"],
                Behavior,
                "both HTTP/1.1 and HTTP/2 are accepted",
            );
        }
        if field.lacks_support(
            &["early_header_mutation_extensions"],
            Security,
            "headers cannot be changed before routing, so the chain's connections are refused; \
             use `headers`",
        ) {
            return Err(Lost);
        }
        request_settings(field);
        other_settings(field);
        access_log::convert(field, cx);
        if let Some(config) = field.get("tracing") {
            tracing::convert(config, cx);
        }
        Ok(Self {
            field,
            trust,
            is_http1_only: codec.as_deref() == Some("HTTP1"),
            forwards_client_cert: client_cert_header(field),
            escaped_slashes: escaped_slashes(field),
            timeouts: timeouts(field),
        })
    }

    pub(super) fn trusts_forwarded_for(&self) -> bool {
        self.trust != Trust::default()
    }

    /// Whether the two trust and reject the same in requests.
    pub(super) fn trusts_like(&self, other: &Self) -> bool {
        self.trust == other.trust
            && self.forwards_client_cert == other.forwards_client_cert
            && self.escaped_slashes == other.escaped_slashes
    }

    /// The fields of a Listener on `port`.
    pub(super) fn settings(&self, port: u64) -> Value {
        let mut settings = json!({
            "trusted_hops": (self.trust.hops > 0).then_some(self.trust.hops),
            "trusted_proxies": self.trust.proxies,
            "untrusted_forwarded_headers": "keep",
            "escaped_slashes": self.escaped_slashes,
        });
        extend(&mut settings, self.timeouts.clone());
        let http2 = self
            .field
            .get("http2_protocol_options")
            .map(http_options::http2_limits);
        extend(&mut settings, json!({ "http2": http2 }));
        extend(&mut settings, json!({ "headers": self.headers(port) }));
        settings
    }

    /// The headers that the manager itself adds.
    fn headers(&self, port: u64) -> Value {
        let field = self.field;
        let text = |name| {
            let text = field
                .text_of(name)
                .filter(|it| !it.is_empty() && parses::<HeaderText>(it));
            text.map(|it| it.replace('%', "%%"))
        };
        let via = compact(json!({ "via": text("via") }));
        let server = text("server_name");
        let (overwritten, if_absent) =
            match field.keyword_of("server_header_transformation").as_deref() {
                Some("PASS_THROUGH") => (None, None),
                Some("APPEND_IF_ABSENT") => (None, server),
                _ => (server, None),
            };
        let appends_port = field.flag_of("append_x_forwarded_port") == Some(true);
        let forwarded_port = appends_port.then(|| port.to_string());
        let port_header = compact(json!({ "x-forwarded-port": forwarded_port }));
        let port_edit = if self.trusts_forwarded_for() {
            "add_if_absent"
        } else {
            "set"
        };
        compact(json!({
            "request": compact(json!({ port_edit: port_header, "add": via })),
            "response": compact(json!({
                "set": compact(json!({ "server": overwritten })),
                "add": via,
                "add_if_absent": compact(json!({ "server": if_absent })),
            })),
        }))
    }
}

fn escaped_slashes(manager: Field<'_>) -> &'static str {
    let name = "path_with_escaped_slashes_action";
    match manager.keyword_of(name).as_deref() {
        Some("REJECT_REQUEST") => "refuse",
        Some("UNESCAPE_AND_FORWARD") => "decode",
        Some("UNESCAPE_AND_REDIRECT") => {
            manager.drop_each(
                &[name],
                Behavior,
                "the decoded path is served without a redirect",
            );
            "decode"
        }
        None | Some("KEEP_UNCHANGED" | "IMPLEMENTATION_SPECIFIC_DEFAULT") => "keep",
        Some(_) => {
            manager.drop_each(
                &[name],
                Routing,
                "unknown action, so such paths are rejected",
            );
            "refuse"
        }
    }
}

fn client_cert_header(manager: Field<'_>) -> Option<&'static str> {
    manager.drop_all(&[
        (
            "set_current_client_cert_details",
            Behavior,
            "x-forwarded-client-cert has a fixed set of fields",
        ),
        (
            "forward_client_cert_matcher",
            Routing,
            "x-forwarded-client-cert is handled alike for all requests",
        ),
    ]);
    let field = manager.get("forward_client_cert_details")?;
    match field.keyword()?.as_str() {
        "FORWARD_ONLY" => Some("forward"),
        "APPEND_FORWARD" => Some("append"),
        "SANITIZE_SET" => Some("set"),
        "ALWAYS_FORWARD_ONLY" => {
            field.differs(
                Routing,
                "the header is removed unless the client has a verified certificate",
            );
            Some("forward")
        }
        _ => None,
    }
}

fn timeouts(manager: Field<'_>) -> Value {
    let common = manager.get("common_http_protocol_options");
    if let Some(common) = common {
        common.same_all(&["max_response_headers_kb"]);
        common.drop_each(
            &[
                "max_connection_duration",
                "max_connection_duration_jitter",
                "max_requests_per_connection",
            ],
            Behavior,
            "a client's connection stays open until it is idle",
        );
        common.drop_all(&[(
            "max_headers_count",
            Behavior,
            "a request may have 100 header fields",
        )]);
        let name = "headers_with_underscores_action";
        if common.keyword_of(name).is_some_and(|it| it != "ALLOW") {
            let consequence = "only names with `_` that imitate a header which Skein or the config \
                               sets or removes are dropped; others are forwarded";
            common.drop_each(&[name], Behavior, consequence);
        }
    }
    if let Some(options) = manager.get("http_protocol_options") {
        http_options::http1(options, Side::Downstream);
    }
    let idle = common.and_then(|it| it.timeout_of("idle_timeout"));
    // Skein's default has the same length, but spares quiet streams.
    let stream_idle = manager.timeout_of("stream_idle_timeout");
    json!({
        "idle_timeout": idle.or_else(|| manager.timeout_of("idle_timeout")),
        "head_timeout": manager.timeout_of("request_headers_timeout"),
        "stream_idle_timeout": stream_idle.unwrap_or_else(|| "5m".to_owned()),
        "request_timeout": manager.nonzero_time_of("request_timeout"),
        "connection_keepalive": manager.get("http2_protocol_options").and_then(http_options::http2),
    })
}

/// The flags that Skein does not follow if they have the given value, and the consequence.
const FIXED_FLAGS: &[(&str, bool, &str)] = &[
    (
        "preserve_external_request_id",
        false,
        "a client's x-request-id is always kept",
    ),
    (
        "normalize_path",
        false,
        "paths are always normalized before they are matched",
    ),
    (
        "merge_slashes",
        false,
        "routes always match the path with merged slashes",
    ),
    (
        "merge_slashes",
        true,
        "routes match the merged path, but upstreams get repeated slashes",
    ),
    (
        "skip_xff_append",
        true,
        "the peer's address is always appended to x-forwarded-for",
    ),
    (
        "generate_request_id",
        false,
        "a request without x-request-id always gets one",
    ),
    (
        "add_user_agent",
        true,
        "no user-agent or x-envoy-downstream-service-cluster is added",
    ),
    (
        "proxy_100_continue",
        true,
        "Skein sends 100 Continue unless the Cluster has `forward_expect`",
    ),
    (
        "strip_any_host_port",
        true,
        "routes ignore the port, but upstreams get it in Host",
    ),
    (
        "strip_matching_host_port",
        true,
        "routes ignore the port, but upstreams get it in Host",
    ),
    (
        "strip_trailing_host_dot",
        true,
        "upstreams get the host as the client wrote it",
    ),
    (
        "append_local_overload",
        true,
        "x-envoy-local-overloaded is not sent",
    ),
    (
        "represent_ipv4_remote_address_as_ipv4_mapped_ipv6",
        true,
        "IPv4 addresses keep their form",
    ),
];

/// Settings for how requests are read and changed.
fn request_settings(manager: Field<'_>) {
    for &(name, when, consequence) in FIXED_FLAGS {
        manager.drop_flag(name, when, Behavior, consequence);
    }
    manager.drop_all(&[
        (
            "request_id_extension",
            Behavior,
            "request ids are random UUIDs",
        ),
        (
            "internal_address_config",
            Behavior,
            "Skein obeys no x-envoy headers, and forwards them from all clients",
        ),
        (
            "path_normalization_options",
            Behavior,
            "paths are normalized by Skein's own rules",
        ),
        (
            "typed_header_validation_config",
            Behavior,
            "requests are validated by Skein's own rules",
        ),
        (
            "stream_error_on_invalid_http_message",
            Behavior,
            "invalid requests are handled by Skein's own rules",
        ),
        (
            "max_request_headers_kb",
            Behavior,
            "the limit is mesh-wide; set `max_head_size` in Defaults",
        ),
    ]);
    manager.drop_each(
        &["scheme_header_transformation", "forward_proto_config"],
        Routing,
        "upstreams get the scheme that the client used; set x-forwarded-proto in `headers`",
    );
}

fn other_settings(manager: Field<'_>) {
    manager.same_all(&[
        "stat_prefix",
        "add_proxy_protocol_connection_state",
        "http1_safe_max_connection_duration",
    ]);
    manager.drop_each(
        &[
            "drain_timeout",
            "drain_timeout_jitter",
            "delayed_close_timeout",
            "stream_flush_timeout",
        ],
        Behavior,
        "connections drain for the `drain_timeout` of Defaults (30s)",
    );
    manager.drop_all(&[
        (
            "http3_protocol_options",
            Behavior,
            "HTTP/3 needs `http3: true` on the Listener",
        ),
        (
            "proxy_status_config",
            Telemetry,
            "local replies have Skein's own proxy-status header",
        ),
    ]);
    manager.drop_flag(
        "always_set_request_id_in_response",
        true,
        Telemetry,
        "only local replies have x-request-id; copy it to another name with `headers`",
    );
    if let Some(replies) = manager.get("local_reply_config") {
        let mappers = replies.list("mappers");
        if mappers
            .iter()
            .any(|mapper| mapper.has("status_code") || mapper.has("headers_to_add"))
        {
            replies.dropped(
                Routing,
                "local replies keep their own statuses, headers and bodies",
            );
        } else {
            replies.dropped(Behavior, "local replies have Skein's own plain-text bodies");
        }
    }
}
