//! Suggests Skein's equivalent for field names and keywords of Envoy, nginx, HAProxy and
//! Kubernetes.
//!
//! The foreign names are never accepted, because their values rarely mean exactly the same.

use crate::decode::keyword::fold;
use crate::diagnostic::nearest;

const FIELDS: &str = include_str!("foreign_fields.txt");

const LISTENER_TLS: &str = "write `protocol: http` and add `tls: { certificates: [NAME] }`, where \
                            NAME is a Secret with the certificate and its key";

/// Remedies for unknown keywords: a keyword that identifies the enum, the [`fold`]ed words, and the
/// remedy.
const KEYWORDS: [(&str, &[&str], &str); 12] = [
    ("tls_passthrough", &["https", "wss", "grpcs"], LISTENER_TLS),
    (
        "tls_passthrough",
        &["tls", "ssl", "tcps"],
        "to terminate TLS, write `protocol: http` or `tcp` and add `tls: { certificates: [NAME] \
         }`, or write `tls_passthrough` to forward it as it is",
    ),
    (
        "tls_passthrough",
        &[
            "http1",
            "http11",
            "http2",
            "h1",
            "h2",
            "h2c",
            "grpc",
            "ws",
            "websocket",
        ],
        "write `http`, which serves HTTP/1.1, HTTP/2, gRPC and WebSocket, and add `tls` to \
         encrypt it",
    ),
    (
        "tls_passthrough",
        &["http3", "h3", "quic"],
        "write `http`, and add `tls` and `http3: true`",
    ),
    (
        "h2",
        &["https", "tls"],
        "this field is the HTTP version, so add `tls: {}` to the Cluster instead",
    ),
    (
        "h2",
        &["grpc", "h2c"],
        "write `h2`, which is unencrypted unless the Cluster has `tls`",
    ),
    (
        "h2",
        &["http3", "h3", "quic"],
        "HTTP/3 is not supported for upstreams, so write h1, h2 or auto",
    ),
    (
        "least_request",
        &["leastconn", "leastconnections"],
        "the closest is `least_request`",
    ),
    (
        "least_request",
        &["leasttime", "ewma"],
        "the closest is `peak_ewma`",
    ),
    ("least_request", &["source"], "here it is `ip_hash`"),
    (
        "least_request",
        &["hash", "consistent", "consistenthash", "uri", "sticky"],
        "write `ring_hash` or `maglev`, and give the route a `hash`",
    ),
    (
        "TLSv1_2",
        &["tlsv1", "tlsv10", "tlsv11", "10", "11"],
        "TLS 1.0 and 1.1 are not supported, so write TLSv1_2 or TLSv1_3",
    ),
];

/// One line of [`FIELDS`].
struct Equivalent {
    kind: &'static str,
    path: &'static str,
}

impl Equivalent {
    /// Skein's fields for the foreign field `name`.
    fn all(name: &str) -> Vec<Self> {
        let folded = fold(name);
        let lines = FIELDS.lines().filter(|line| !line.starts_with('#'));
        let found = lines.filter_map(|line| {
            let mut words = line.split(' ');
            let (kind, path) = (words.next()?, words.next()?);
            let matches = words.any(|word| fold(word) == folded);
            matches.then_some(Self { kind, path })
        });
        found.collect()
    }

    /// The path as it is written in a map with the fields `known`, if it leads through that map.
    fn relative_to(&self, known: &[&str]) -> Option<&'static str> {
        let mut rest = self.path;
        loop {
            let (step, after) = rest.split_once('.').unwrap_or((rest, ""));
            if known.contains(&step) {
                return Some(rest);
            }
            rest = Some(after).filter(|after| !after.is_empty())?;
        }
    }
}

/// The remedy for the unknown field `name` in a map with the fields `known`, if it is a foreign
/// one.
pub(super) fn field_remedy(name: &str, known: &[&str]) -> Option<String> {
    if known.contains(&"kind") && matches!(name, "apiVersion" | "metadata" | "spec") {
        let text = "Skein has no `apiVersion`, `metadata` or `spec`, so write `name` and all other \
                    fields beside `kind`";
        return Some(text.to_owned());
    }
    if name == "protocol" && known.contains(&"balance") {
        return Some(
            "`http` sets the HTTP version (h1, h2 or auto), and `tls: {}` adds TLS".to_owned(),
        );
    }
    let skips_verification = ["insecureskipverify", "insecure", "verify", "proxysslverify"];
    if known.contains(&"pinned_sha256") && skips_verification.contains(&&*fold(name)) {
        let text = "certificates are always verified, so give their CA as `trusted_ca` or their \
                    fingerprint as `pinned_sha256`";
        return Some(text.to_owned());
    }
    let all = Equivalent::all(name);
    let local = all
        .iter()
        .filter_map(|equivalent| equivalent.relative_to(known));
    if let Some(path) = local.min_by_key(|path| path.matches('.').count()) {
        return Some(format!("here it is `{path}`"));
    }
    // A typo is more likely than a field of another kind.
    let is_typo = nearest(name, known.iter().copied()).is_some();
    let Equivalent { kind, path } = all.first().filter(|_| !is_typo)?;
    Some(format!("Skein's field is `{path}` in kind {kind}"))
}

/// The remedy for the unknown keyword `word` of an enum with the keywords `known`.
pub(super) fn keyword_remedy(word: &str, known: &[&str]) -> Option<&'static str> {
    let folded = fold(word);
    let mut all = KEYWORDS.iter();
    let found = all.find(|(of, words, _)| known.contains(of) && words.contains(&&*folded));
    found.map(|(_, _, remedy)| *remedy)
}

/// The remedy for a value that should be the map `field`.
pub(super) fn map_remedy(field: &str) -> &'static str {
    match field {
        "tls" => "write `tls: {}` to trust the system's CAs, or leave `tls` out for plain text",
        "retry" => "use a map of fields, such as { when: [connect-failure], times: 2 }",
        "probe" => "use a map of fields, such as { http: /healthz } or { tcp: true }",
        "abort" => "use a map of fields, such as { status: 503, percent: 10 }",
        "delay" => "use a map of fields, such as { duration: 2s, percent: 10 }",
        "levels" => "use a map of fields, such as { gzip: 6 }",
        _ => "use a map of fields",
    }
}

#[cfg(test)]
mod tests {
    use serde_json::Value;

    use super::*;

    /// Whether `path` leads to a field from the JSON schema `at`.
    fn has_field(schema: &Value, at: &Value, path: &[&str]) -> bool {
        let Some((step, rest)) = path.split_first() else {
            return true;
        };
        if let Some(field) = at["properties"].get(step) {
            return has_field(schema, field, rest);
        }
        let target = at["$ref"].as_str().and_then(|to| schema.pointer(&to[1..]));
        let forms = ["anyOf", "oneOf"].map(|key| at[key].as_array());
        let mut inner = (forms.into_iter().flatten().flatten())
            .chain(target)
            .chain(at.get("items"));
        inner.any(|inner| has_field(schema, inner, path))
    }

    #[test]
    fn every_suggested_field_exists() {
        // A test of `proxy-config` keeps this file current.
        let schema = include_str!("../../../../../config-examples/skein.schema.json");
        let schema: Value = serde_json::from_str(schema).unwrap();
        for line in FIELDS.lines().filter(|line| !line.starts_with('#')) {
            let words: Vec<&str> = line.split(' ').collect();
            let mut kinds = schema["oneOf"].as_array().unwrap().iter();
            let kind = kinds.find(|kind| kind["title"] == words[0]).unwrap();
            let path: Vec<&str> = words[1].split('.').collect();
            assert!(words.len() > 2 && has_field(&schema, kind, &path), "{line}");
            assert!(!has_field(&schema, kind, &["colour"]));
        }
    }
}
