//! `jwt` and `basic_auth`, and the headers in which filters pass on a verified identity.

use std::time::Duration;

use proxy_config::filter::basic_auth::{BasicAuth, PasswordHash};
use proxy_config::filter::credentials::{CredentialPolicy, Source};
use proxy_config::filter::jwt::{Jwks, Jwt, Provider, RemoteJwks};
use proxy_config::filter::{FilterKind, RouteFilters};
use serde_json::{Map, Value, json};

use super::step::{CLAIMS_KEY, Step};
use super::token_guard::prefixes;
use crate::cluster::Server;
use crate::context::{Context, Place, Refusal};
use crate::headers::lookalikes;
use crate::json::{duration, flag, merged};

/// The headers that `ext_authz` leaves in the request even if the service may set them.
const CREDENTIAL_HEADERS: [&str; 2] = ["authorization", "cookie"];

/// Envoy reads a `clock_skew_seconds` of 0 as its default of a minute.
const CLOCK_SKEW_MIN: Duration = Duration::from_secs(1);

/// The `HeaderMutation`s that keep a client from forging the headers that a filter sets.
pub(super) fn trusted_header_removals(kind: &FilterKind) -> Result<Vec<Value>, Refusal> {
    let policy = match kind {
        FilterKind::ApiKey(settings) => &settings.policy,
        FilterKind::BasicAuth(settings) => &settings.policy,
        FilterKind::Jwt(settings) => &settings.policy,
        FilterKind::Oidc(settings) => {
            return removals(settings.trusted_headers.iter().map(|name| name.as_str()));
        }
        FilterKind::ExtAuthz(settings) => {
            let names = settings.upstream_headers.iter();
            return removals(names.filter(|name| !CREDENTIAL_HEADERS.contains(name)));
        }
        FilterKind::Authorize(_)
        | FilterKind::Compress(_)
        | FilterKind::Cors(_)
        | FilterKind::Fault(_)
        | FilterKind::GrpcWeb(_)
        | FilterKind::RateLimit(_)
        | FilterKind::Wasm(_) => return Ok(Vec::new()),
    };
    removals(policy.trusted_headers.iter().map(|name| name.as_str()))
}

/// The same for the headers that the route's upstreams get from the filters of other routes. If
/// Envoy cannot remove one, it does not serve the route that sets it, and that is reported there.
pub(super) fn removals_for_other_routes(filters: &RouteFilters) -> Vec<Value> {
    let names = filters.upstream_identity.iter().flat_map(|it| it.iter());
    let foreign = names.filter(|name| !filters.own.iter().any(|it| it.kind.vouches_for(name)));
    let removals = foreign.filter_map(|name| removals(std::iter::once(name)).ok());
    removals.flatten().collect()
}

/// Each pattern is a name, or a prefix followed by `*`.
fn removals<'a>(patterns: impl Iterator<Item = &'a str>) -> Result<Vec<Value>, Refusal> {
    let mut removals = Vec::new();
    for pattern in patterns {
        let prefix = pattern.strip_suffix('*');
        if prefix.is_some_and(|it| CREDENTIAL_HEADERS.iter().any(|name| name.starts_with(it))) {
            let reason = format!("Envoy cannot remove `{pattern}` and keep the credentials");
            return Err(Refusal::new("upstream_headers", reason));
        }
        let name = prefix.unwrap_or(pattern);
        for spelling in [name.to_owned()].into_iter().chain(lookalikes(name)?) {
            removals.push(match prefix {
                Some(_) => json!({"remove_on_match": {"key_matcher": {"prefix": spelling}}}),
                None => json!({"remove": spelling}),
            });
        }
    }
    Ok(removals)
}

pub(super) fn basic_auth(settings: &BasicAuth, cx: &Context<'_>) -> Result<Vec<Step>, Refusal> {
    let BasicAuth {
        users,
        // Envoy uses the URL.
        realm: _,
        policy,
    } = settings;
    let mut lines = String::new();
    for (name, hash) in &users.0 {
        if !matches!(hash, PasswordHash::Sha1(_)) {
            let reason = "Envoy reads only `{SHA}` password hashes";
            return Err(Refusal::new("users", reason));
        }
        lines.push_str(&format!("{name}:{hash}\n"));
    }
    cx.require_credentials("users")?;
    let fields = json!({
        "users": {"inline_string": lines},
        "forward_username_header": policy.trusted_headers.first().map(|name| name.as_str()),
        "allow_missing": flag(policy.is_optional),
    });
    let mut steps = vec![Step::new("basic_auth", "BasicAuth", fields)];
    if !policy.forwards {
        steps.push(Step::edit_headers(&[json!({"remove": "authorization"})]));
    }
    Ok(steps)
}

pub(super) fn jwt(settings: &Jwt, at: &Place, cx: &mut Context<'_>) -> Result<Step, Refusal> {
    let Jwt {
        providers,
        policy,
        clock_skew,
        requires_expiration,
        claim_headers,
        payload_header,
    } = settings;
    let claim_headers = claim_headers.iter();
    let claim_headers =
        claim_headers.map(|it| json!({"header_name": it.header.as_str(), "claim_name": it.claim}));
    let common = json!({
        "clock_skew_seconds": CLOCK_SKEW_MIN.max(*clock_skew).as_secs(),
        "require_expiration": flag(*requires_expiration),
        "claim_to_headers": claim_headers.collect::<Value>(),
        "forward_payload_header": payload_header.as_ref().map(|name| name.as_str()),
        "payload_in_metadata": CLAIMS_KEY,
        "normalize_payload_in_metadata": {"space_delimited_claims": ["scope", "scp"]},
    });
    let common = merged(token_sources(policy, at, cx), common);
    let (mut named, mut accepted) = (Map::new(), Vec::new());
    for (index, own) in providers.iter().enumerate() {
        let name = format!("provider-{index}");
        accepted.push(json!({"provider_name": name}));
        named.insert(name, merged(provider(own, at, cx)?, common.clone()));
    }
    if policy.is_optional {
        accepted.push(json!({"allow_missing": {}}));
    }
    let requirement = match accepted.as_slice() {
        [only] => only.clone(),
        _ => json!({"requires_any": {"requirements": accepted}}),
    };
    let fields = json!({"providers": named, "requirement_map": {"token": requirement}});
    Ok(Step::new("jwt_authn", "JwtAuthentication", fields)
        .with_route("PerRouteConfig", json!({"requirement_name": "token"})))
}

fn token_sources(policy: &CredentialPolicy, at: &Place, cx: &mut Context<'_>) -> Value {
    let (mut headers, mut parameters, mut cookies) = (Vec::new(), Vec::new(), Vec::new());
    for source in &policy.sources {
        match source {
            Source::Header { name, prefix } => {
                let source = |prefix| json!({"name": name.as_str(), "value_prefix": prefix});
                headers.extend(prefixes(prefix).into_iter().map(source));
            }
            Source::Query(name) => parameters.push(name),
            Source::Cookie(name) => cookies.push(name),
        }
    }
    if !policy.forwards && !cookies.is_empty() {
        let consequence = "Envoy forwards the token's cookie to the upstream";
        cx.differs(at.field("from"), consequence);
    }
    json!({
        "from_headers": headers,
        "from_params": parameters,
        "from_cookies": cookies,
        "forward": flag(policy.forwards),
    })
}

fn provider(provider: &Provider, at: &Place, cx: &mut Context<'_>) -> Result<Value, Refusal> {
    let Provider {
        issuer,
        audiences,
        jwks,
    } = provider;
    let keys = match jwks {
        Jwks::Inline(keys) => json!({"local_jwks": {"inline_string": json!(**keys).to_string()}}),
        Jwks::Hmac(_) => {
            let reason = "Envoy would need the HMAC key in its listener, not in a secret";
            return Err(Refusal::new("jwks", reason));
        }
        Jwks::Remote(remote) if remote.discovers => {
            let reason = "Envoy cannot discover keys, and needs their `url`";
            return Err(Refusal::new("jwks", reason));
        }
        Jwks::Remote(remote) => {
            let RemoteJwks {
                url,
                discovers: _,
                trusted_ca,
                refresh,
                timeout,
            } = &**remote;
            let server = Server {
                url,
                trusted_ca: trusted_ca.as_ref(),
                is_grpc: false,
            };
            json!({"remote_jwks": {
                "http_uri": server.http_uri(*timeout, &at.field("jwks"), cx),
                "cache_duration": duration(*refresh),
                // An unreachable key server must not keep the listener from starting.
                "async_fetch": {"fast_listener": true},
            }})
        }
    };
    Ok(merged(
        json!({"issuer": issuer, "audiences": audiences}),
        keys,
    ))
}
