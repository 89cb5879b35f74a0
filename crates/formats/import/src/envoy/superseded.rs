//! Old fields beside their replacements. Like Envoy, the converters read only the latter.

use super::read::Read;
use crate::field::Field;
use crate::finding::Impact;

/// Each field, and the siblings that it replaces.
const REPLACES: &[(&str, &[&str])] = &[
    ("common_http_protocol_options", &["idle_timeout"]),
    ("compressor", &["content_length", "content_type"]),
    ("host_rewrite_header", &["auto_host_rewrite_header"]),
    ("host_rewrite_literal", &["host_rewrite"]),
    ("load_assignment", &["hosts"]),
    (
        "log_format",
        &["format", "json_format", "typed_json_format"],
    ),
    (
        "match_typed_subject_alt_names",
        &["match_subject_alt_names", "verify_subject_alt_name"],
    ),
    ("max_stream_duration", &["max_grpc_timeout"]),
    ("percentage", &["percent"]),
    ("request_mirror_policies", &["request_mirror_policy"]),
    (
        "response_direction_config",
        &["content_length", "content_type", "runtime_enabled"],
    ),
    ("safe_regex", &["regex"]),
    ("safe_regex_match", &["regex_match"]),
    ("string_match", &["value", "regex"]),
    ("text_format_source", &["text_format"]),
    ("transport_socket", &["tls_context"]),
    ("typed_config", &["config"]),
];

/// Reports the fields that were not read because their replacement was.
pub(super) fn report(documents: &[Field<'_>]) {
    for field in documents.iter().flat_map(|it| it.unread()) {
        let replaces = |(new, old): &&(&str, &[&str])| {
            old.iter().any(|it| field.is_named(it)) && field.parent().is_some_and(|it| it.has(new))
        };
        if let Some((new, _)) = REPLACES.iter().find(replaces) {
            field.dropped(
                Impact::Behavior,
                &format!("this has no effect, because `{new}` takes precedence; remove it"),
            );
        }
    }
}
