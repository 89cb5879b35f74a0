//! Checks all of a token that does not depend on the time, so that the result can be cached.

use std::borrow::Cow;
use std::rc::Rc;
use std::sync::Arc;
use std::time::{Duration, SystemTime};

use http::HeaderValue;
use proxy_config::filter::jwt::{Jwks, Jwt, KeySet, Provider, find_claim, hmac_key_error};
use proxy_config::secret::{SecretValue, SecretValueSource, trim_value};
use serde_json::Value;

use super::rejection::Rejection;
use super::signature;
use super::token::{Lifetime, Token};
use crate::api::factory::StartError;
use crate::api::metrics::MetricSink;
use crate::api::request::Claims;
use crate::credentials::{Identity, header_value, list_header_value};
use crate::jwks::RemoteKeys;
use crate::node::NodeContext;

/// The providers of one filter, with their keys.
pub(super) struct Verifier {
    settings: Arc<Jwt>,
    /// One for each provider.
    keys: Box<[Keys]>,
}

enum Keys {
    Inline(Arc<KeySet>),
    Hmac(Vec<Vec<u8>>),
    Remote(Arc<RemoteKeys>),
}

/// A token with a valid signature, issuer and audience.
pub(super) struct Verified {
    pub(super) claims: Rc<Claims>,
    pub(super) identity: Identity,
    /// Still to be checked, for each request.
    pub(super) lifetime: Lifetime,
    provider: usize,
    /// The generation of the keys that verified it.
    generation: u64,
}

impl Verifier {
    pub(super) fn start(
        settings: &Arc<Jwt>,
        namespace: &Arc<str>,
        node: &NodeContext,
    ) -> Result<Self, StartError> {
        let start = |provider: &Provider| match &provider.jwks {
            Jwks::Inline(keys) => Ok(Keys::Inline(keys.clone())),
            Jwks::Hmac(sources) => {
                let keys = sources.iter().map(|source| hmac_key(source, node));
                keys.collect::<Result<_, _>>().map(Keys::Hmac)
            }
            Jwks::Remote(remote) => {
                let (permits, cache_dir) = (node.permits_of(namespace), node.cache_dir.as_deref());
                let keys = node
                    .key_sets
                    .get_or_start(remote, namespace, permits, cache_dir);
                keys.map(Keys::Remote)
            }
        };
        Ok(Self {
            keys: settings
                .providers
                .iter()
                .map(start)
                .collect::<Result<_, _>>()?,
            settings: settings.clone(),
        })
    }

    pub(super) fn verify(&self, token: &[u8]) -> Result<Verified, Rejection> {
        let token = Token::parse(token)?;
        let provider = provider_of(&self.settings, token.issuer()).ok_or(Rejection::WrongIssuer)?;
        let generation = self.generation(provider);
        match &self.keys[provider] {
            Keys::Inline(keys) => signature::verify(&token, keys, provider)?,
            Keys::Hmac(secrets) => signature::verify_hmac(&token, secrets)?,
            Keys::Remote(remote) => {
                let keys = remote.keys().ok_or(Rejection::NoKeys { provider })?;
                signature::verify(&token, &keys, provider)?;
            }
        }
        if !allows_audience(&self.settings.providers[provider], token.claims.get("aud")) {
            return Err(Rejection::WrongAudience);
        }
        if self.settings.requires_expiration && token.lifetime.expires.is_none() {
            return Err(Rejection::NoExpiration);
        }
        Ok(Verified {
            identity: self.identity(&token),
            claims: Rc::new(token.claims),
            lifetime: token.lifetime,
            provider,
            generation,
        })
    }

    /// Whether the keys that verified a token are unchanged.
    pub(super) fn is_current(&self, verified: &Verified) -> bool {
        verified.generation == self.generation(verified.provider)
    }

    pub(super) fn remote_keys(&self, provider: usize) -> Option<&RemoteKeys> {
        match &self.keys[provider] {
            Keys::Inline(_) | Keys::Hmac(_) => None,
            Keys::Remote(remote) => Some(remote),
        }
    }

    pub(super) fn report(&self, sink: &mut dyn MetricSink) {
        for (index, provider) in self.settings.providers.iter().enumerate() {
            if let Some(keys) = self.remote_keys(index) {
                keys.report(provider.issuer.as_deref().unwrap_or_default(), sink);
            }
        }
    }

    fn generation(&self, provider: usize) -> u64 {
        self.remote_keys(provider).map_or(0, RemoteKeys::generation)
    }

    fn identity(&self, token: &Token<'_>) -> Identity {
        let claim = |name: &str| find_claim(&token.claims, name).filter(|value| !value.is_null());
        let claims = self.settings.claim_headers.iter();
        let claims =
            claims.filter_map(|it| Some((it.header.clone(), claim_header(claim(&it.claim)?))));
        let payload = self.settings.payload_header.iter();
        let payload = payload.map(|name| (name.clone(), header_value(token.payload)));
        Identity {
            user: claim("sub").map(|subject| claim_text(subject).into()),
            headers: claims.chain(payload).collect(),
        }
    }
}

/// The position of the provider for a token's issuer.
pub(crate) fn provider_of(settings: &Jwt, issuer: Option<&str>) -> Option<usize> {
    let is_issuer = |it: &Provider| it.issuer.is_none() || it.issuer.as_deref() == issuer;
    // Both spellings have one discovery document, and therefore the same keys.
    let differs_by_slash = |it: &Provider| {
        let [own, other] = [it.issuer.as_deref(), issuer].map(|it| Some(it?.trim_end_matches('/')));
        own == other && matches!(&it.jwks, Jwks::Remote(remote) if remote.discovers)
    };
    let exact = settings.providers.iter().position(is_issuer);
    exact.or_else(|| settings.providers.iter().position(differs_by_slash))
}

/// The `aud` claim is one string or a list.
pub(crate) fn allows_audience(provider: &Provider, claim: Option<&Value>) -> bool {
    let audiences = match claim {
        Some(Value::Array(all)) => all.as_slice(),
        one => one.map(std::slice::from_ref).unwrap_or_default(),
    };
    let is_allowed = |audience: &str| provider.audiences.iter().any(|it| it == audience);
    provider.audiences.is_empty() || audiences.iter().filter_map(Value::as_str).any(is_allowed)
}

fn hmac_key(source: &SecretValueSource, node: &NodeContext) -> Result<Vec<u8>, StartError> {
    let value = node.open_secret(source)?;
    if let Some(error) = hmac_key_error(&SecretValue::new(&value)) {
        let SecretValueSource { name, key, .. } = source;
        return Err(StartError(format!("Secret/{name}: values.{key} {error}")));
    }
    // Random bytes may end like a line.
    Ok(match str::from_utf8(&value) {
        Ok(_) => trim_value(&value).to_vec(),
        Err(_) => value,
    })
}

/// Checks only the signature and the lifetime. The error is the rule that the token breaks.
pub(crate) fn verify_once(
    token: &str,
    keys: &KeySet,
    skew: Duration,
) -> Result<Claims, &'static str> {
    let token = Token::parse(token.as_bytes()).map_err(Rejection::rule)?;
    signature::verify(&token, keys, 0).map_err(Rejection::rule)?;
    let now = SystemTime::UNIX_EPOCH.elapsed().unwrap_or_default();
    token.lifetime.check(now, skew).map_err(Rejection::rule)?;
    Ok(token.claims)
}

pub(crate) fn claim_header(claim: &Value) -> HeaderValue {
    match claim {
        Value::Array(items) => list_header_value(items.iter().map(claim_text)),
        other => header_value(&claim_text(other)),
    }
}

/// A string as it is, and any other value as JSON.
fn claim_text(claim: &Value) -> Cow<'_, str> {
    claim
        .as_str()
        .map_or_else(|| claim.to_string().into(), Cow::Borrowed)
}
