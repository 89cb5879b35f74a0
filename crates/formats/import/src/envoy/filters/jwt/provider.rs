//! JWT providers: whose tokens are accepted, where they are, and what the upstream receives.

use std::time::Duration;

use proxy_config::filter::jwt::JwtSpec;
use serde_json::{Value, json};

use crate::envoy::address::cluster_origin;
use crate::envoy::context::Context;
use crate::envoy::filters::route_cache;
use crate::envoy::read::{Lost, Read, lost};
use crate::envoy::settings::{drop_enabled, duration, inline_text, is_on, number, text, texts};
use crate::field::Field;
use crate::finding::Impact;
use crate::value::{self, without_defaults};

/// The `clock_skew` of both products, in seconds.
const CLOCK_SKEW_DEFAULT: u64 = 60;
const FETCH_TIMEOUT_MAX: Duration = Duration::from_secs(60);

pub(super) struct Providers<'a>(Vec<Provider<'a>>);

pub(super) struct Provider<'a> {
    name: &'a str,
    /// The fields `issuer`, `audiences` and `jwks`.
    pub(super) issuer: Result<Value, Lost>,
    /// The other fields, which the providers of one Skein filter share.
    pub(super) handling: Value,
    payload_key: Option<&'a str>,
}

/// The metadata key under which Envoy keeps a token's claims.
#[derive(Debug, Clone)]
pub(crate) struct Payload {
    pub(crate) key: String,
    /// The issuers whose tokens are kept there; empty if those of all providers are.
    pub(crate) issuers: Vec<String>,
}

impl<'a> Providers<'a> {
    pub(super) fn read(config: Field<'a>, cx: &Context<'a, '_>) -> Self {
        let entries = config.get("providers").map(Field::entries);
        let provider = |(name, field): (&'a str, Field<'a>)| Provider {
            name,
            handling: handling(field),
            issuer: issuer(field, cx),
            payload_key: text(field, "payload_in_metadata"),
        };
        Self(
            entries
                .unwrap_or_default()
                .into_iter()
                .map(provider)
                .collect(),
        )
    }

    pub(super) fn all(&self) -> &[Provider<'a>] {
        &self.0
    }

    pub(super) fn named(&self, name: &str) -> Option<&Provider<'a>> {
        self.0.iter().find(|provider| provider.name == name)
    }

    /// Leaves out a key if its tokens cannot be told from others by their issuer.
    pub(super) fn payloads(&self) -> Vec<Payload> {
        let issuer =
            |it: &Provider<'_>| Some(it.issuer.as_ref().ok()?["issuer"].as_str()?.to_owned());
        let payload = |key: &str| {
            let (ours, others): (Vec<_>, Vec<_>) =
                self.0.iter().partition(|it| it.payload_key == Some(key));
            let mut issuers = Vec::new();
            if !others.is_empty() {
                issuers = ours.into_iter().map(issuer).collect::<Option<_>>()?;
            }
            let is_distinct = |other| issuer(other).is_some_and(|it| !issuers.contains(&it));
            let is_distinct = others.into_iter().all(is_distinct);
            is_distinct.then(|| Payload {
                key: key.to_owned(),
                issuers,
            })
        };
        let keys = self.0.iter().filter_map(|provider| provider.payload_key);
        keys.filter_map(payload).collect()
    }
}

fn issuer(provider: Field<'_>, cx: &Context<'_, '_>) -> Result<Value, Lost> {
    let fields = json!({
        "issuer": text(provider, "issuer"),
        "audiences": texts(provider, "audiences"),
        "jwks": keys(provider, cx)?,
    });
    let why = "this provider's tokens are not accepted, because Skein cannot check this; remove \
               it, and check the claim with an `authorize` filter";
    match drop_enabled(
        provider,
        &["subjects", "max_lifetime"],
        Impact::Security,
        why,
    ) {
        true => Err(Lost),
        false => Ok(without_defaults(fields)),
    }
}

fn keys(provider: Field<'_>, cx: &Context<'_, '_>) -> Result<Value, Lost> {
    if let Some(remote) = provider.get("remote_jwks") {
        return Ok(remote_keys(remote, cx));
    }
    let source = provider.get("local_jwks").unwrap_or(provider);
    let Some(text) = inline_text(source) else {
        provider.same();
        let why = "this provider's tokens are not accepted, because the import reads no other \
                   files; paste the keys into `inline_string` and import again";
        return Err(lost(source, Impact::Security, why));
    };
    // Reading the keys back leaves out any that cannot verify a signature, such as HMAC secrets.
    let spec = serde_json::from_value::<JwtSpec>(json!({"jwks": {"inline": text}}));
    let keys = spec.ok().map(|spec| json!(spec)["jwks"].take());
    let why = "this provider's tokens are not accepted, because Skein cannot use its keys; use \
               public RSA, EC or Ed25519 keys, or put an HMAC key into a Secret for `jwks.hmac`";
    let keys = keys.ok_or_else(|| lost(source, Impact::Security, why))?;
    if text.contains("\"oct\"") {
        source.differs(
            Impact::Routing,
            "tokens that are signed with HMAC are not accepted",
        );
    }
    Ok(keys)
}

fn remote_keys(remote: Field<'_>, cx: &Context<'_, '_>) -> Value {
    remote.same_all(&["async_fetch", "retry_policy"]);
    let mut url = text(remote, "http_uri.uri").unwrap_or_default().to_owned();
    let mut trusted_ca = None;
    if let Some(name) = remote.at("http_uri.cluster") {
        let why = "Skein fetches the keys from `jwks.url`, not through this cluster; check that \
                   nodes can reach it, and set `jwks.trusted_ca` for a private CA";
        name.differs(Impact::Behavior, why);
        let cluster = name.text().and_then(|name| cx.cluster_field(name));
        let socket = cluster.and_then(|it| {
            it.peek("transport_socket")
                .or_else(|| it.peek("tls_context"))
        });
        // In Envoy the cluster decides on TLS, whatever the URL's scheme.
        if let Some(socket) = socket {
            url = format!(
                "https://{}",
                url.split_once("://").map_or(&*url, |(_, rest)| rest)
            );
            let context = socket.peek("typed_config").unwrap_or(socket);
            let path = [
                "common_tls_context",
                "validation_context",
                "trusted_ca",
                "filename",
            ];
            let file = path.into_iter().try_fold(context, Field::peek);
            trusted_ca = file
                .and_then(Field::peek_text)
                .filter(|it| it.starts_with('/'));
        } else if let Some(origin) = cluster.and_then(cluster_origin) {
            // Envoy never resolves the URL's host, which is often the one that browsers use.
            let rest = url.split_once("://").map_or(&*url, |(_, rest)| rest);
            url = origin + rest.find('/').map_or("/", |slash| &rest[slash..]);
        }
    }
    let timeout = duration(remote, "http_uri.timeout").filter(|it| !it.is_zero());
    without_defaults(json!({
        "url": url,
        "trusted_ca": trusted_ca,
        "refresh": remote.nonzero_time_of("cache_duration"),
        "timeout": timeout.map(|it| value::duration(it.min(FETCH_TIMEOUT_MAX))),
    }))
}

fn handling(provider: Field<'_>) -> Value {
    provider.same_all(&[
        "jwt_cache_config",
        "header_in_metadata",
        "failed_status_in_metadata",
        "normalize_payload_in_metadata",
    ]);
    route_cache::report(provider);
    let why = "the payload has no padding; accept that in the upstream";
    drop_enabled(
        provider,
        &["pad_forward_payload_header"],
        Impact::Routing,
        why,
    );
    let mut claims = json!({});
    for entry in provider.list("claim_to_headers") {
        let path = entry.list("claim_path").into_iter();
        let path: Vec<_> = path.filter_map(|segment| text(segment, "key")).collect();
        let claim = text(entry, "claim_name").map_or_else(|| path.join("."), str::to_owned);
        let header = text(entry, "header_name");
        if claims.get(&claim).is_some() {
            let why = "a claim goes into one header; copy that header with `headers.request.set`, \
                       because a client can send this one";
            entry.differs(Impact::Security, why);
        } else {
            claims[claim] = json!(header);
        }
    }
    let skew = number(provider, "clock_skew_seconds");
    let skew = skew.filter(|it| ![0, CLOCK_SKEW_DEFAULT].contains(it));
    without_defaults(json!({
        "from": sources(provider),
        "forward": is_on(provider, "forward"),
        "clock_skew": skew.map(|it| value::duration(Duration::from_secs(it))),
        "require_expiration": is_on(provider, "require_expiration"),
        "claims_to_headers": claims,
        "payload_header": text(provider, "forward_payload_header"),
    }))
}

fn sources(provider: Field<'_>) -> Vec<Value> {
    let header = |field: Field<'_>| {
        let name = text(field, "name").unwrap_or_default().to_ascii_lowercase();
        let usual = if name == "authorization" {
            "Bearer "
        } else {
            ""
        };
        let prefix = Some(text(field, "value_prefix").unwrap_or_default());
        without_defaults(json!({"header": name, "prefix": prefix.filter(|it| *it != usual)}))
    };
    let mut sources: Vec<_> = provider
        .list("from_headers")
        .into_iter()
        .map(header)
        .collect();
    for (field, place) in [("from_params", "query"), ("from_cookies", "cookie")] {
        sources.extend(
            texts(provider, field)
                .iter()
                .map(|name| json!({place: name})),
        );
    }
    if sources.is_empty() {
        sources = vec![
            json!({"header": "authorization"}),
            json!({"query": "access_token"}),
        ];
    }
    sources
}
