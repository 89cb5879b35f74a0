//! A token issuer, and where its keys come from.

use std::fmt;
use std::sync::Arc;
use std::time::Duration;

use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

use super::key_set::{CANDIDATE_KEYS_MAX, KeySet};
use super::pem::PublicKeyPem;
use crate::kind::context::CompileContext;
use crate::kind::dependency::Dependency;
use crate::kind::filter::credentials::one_or_more;
use crate::kind::secret::secret_dependency;
use crate::policy::tls::CaSource;
use crate::validation::{Validator, exactly_one};
use crate::value::is_default;
use crate::value::secret::{SecretValue, SecretValueRef, SecretValueSource};
use crate::value::tls::TrustedCa;
use crate::value::units::Time;
use crate::value::url::HttpUrl;

const AUDIENCES_MAX: usize = 256;
/// RFC 7518, 3.2. Any token lets its holder search for a short key offline.
const HMAC_KEY_BYTES_MIN: usize = 32;
const REFRESH_DEFAULT: Duration = Duration::from_secs(600);
const TIMEOUT_DEFAULT: Duration = Duration::from_secs(5);
const TIMEOUT_MAX: Duration = Duration::from_secs(60);

/// One of several token issuers.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
pub struct JwtProviderSpec {
    /// The exact value of the `iss` claim.
    pub issuer: String,
    /// The `aud` claim must contain one of these.
    ///
    /// Default: any audience.
    #[serde(
        default,
        alias = "audience",
        deserialize_with = "one_or_more",
        skip_serializing_if = "Vec::is_empty"
    )]
    pub audiences: Vec<String>,
    /// The keys that sign this issuer's tokens.
    pub jwks: JwksSpec,
}

impl JwtProviderSpec {
    pub(super) fn validate(&self, at: Validator<'_>) {
        let Self {
            issuer,
            audiences,
            jwks,
        } = self;
        validate_claims(Some(issuer), audiences, at);
        jwks.validate(Some(issuer), at.field("jwks"));
    }

    pub(super) fn compile(&self, context: &CompileContext<'_>) -> Option<Provider> {
        let Self {
            issuer,
            audiences,
            jwks,
        } = self;
        Some(Provider {
            issuer: Some(issuer.clone()),
            audiences: audiences.clone(),
            jwks: jwks.compile(Some(issuer), context)?,
        })
    }
}

/// Checks the fields `issuer` and `audiences` below `at`.
pub(super) fn validate_claims(issuer: Option<&str>, audiences: &[String], at: Validator<'_>) {
    let is_invalid = |text: &str| text.is_empty() || text.contains(char::is_control);
    let error = "the value is empty or has control characters; copy it from a token";
    at.field("issuer")
        .reject_if(issuer.is_some_and(is_invalid), error);
    let at = at.field("audiences");
    at.max_entries(audiences.len(), AUDIENCES_MAX, "remove some");
    for (index, audience) in audiences.iter().enumerate() {
        at.item(index).reject_if(is_invalid(audience), error);
    }
}

/// The source of the keys: exactly one of `url`, `discover`, `inline`, `pem` and `hmac`.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
pub struct JwksSpec {
    /// Where each node fetches the keys.
    ///
    /// Default: none.
    #[serde(default, alias = "uri", skip_serializing_if = "Option::is_none")]
    pub url: Option<HttpUrl>,
    /// Fetches the keys from the URL in the OpenID Connect discovery document of `issuer`.
    ///
    /// Default: `false`.
    #[serde(default, skip_serializing_if = "is_default")]
    pub discover: bool,
    /// The keys themselves.
    ///
    /// Default: none.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub inline: Option<KeySet>,
    /// Up to 8 public keys or certificates. Only the key of a certificate is used, not its dates.
    ///
    /// Default: none.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub pem: Option<PublicKeyPem>,
    /// Up to 8 shared secrets for HS256, HS384 and HS512, each of at least 32 bytes.
    ///
    /// Default: none.
    #[serde(
        default,
        deserialize_with = "one_or_more",
        skip_serializing_if = "Vec::is_empty"
    )]
    pub hmac: Vec<SecretValueRef>,
    /// The CAs that verify an `https` URL.
    ///
    /// Default: the system's CAs.
    #[serde(default, alias = "ca", skip_serializing_if = "Option::is_none")]
    pub trusted_ca: Option<TrustedCa>,
    /// The interval between fetches, at least `1s`.
    ///
    /// Default: `10m`.
    #[serde(
        default,
        alias = "cache_duration",
        skip_serializing_if = "Option::is_none"
    )]
    pub refresh: Option<Time>,
    /// The timeout of a fetch, at most `1m`.
    ///
    /// Default: `5s`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub timeout: Option<Time>,
}

impl JwksSpec {
    pub(super) fn validate(&self, issuer: Option<&str>, at: Validator<'_>) {
        let Self {
            url,
            discover,
            inline,
            pem,
            hmac,
            trusted_ca,
            refresh,
            timeout,
        } = self;
        at.reject_if(
            !exactly_one(&[
                url.is_some(),
                *discover,
                inline.is_some(),
                pem.is_some(),
                !hmac.is_empty(),
            ]),
            "the keys need exactly one source; set `url`, `discover`, `inline`, `pem` or `hmac`",
        );
        at.field("hmac")
            .max_entries(hmac.len(), CANDIDATE_KEYS_MAX, "remove some");
        let url = self.remote_url(issuer);
        if *discover && url.is_none() {
            return at.field("discover").reject(
                "`issuer` is missing or not an issuer's URL; copy it from a token's `iss` claim",
            );
        }
        at.field("trusted_ca").reject_if(
            trusted_ca.is_some() && !url.as_ref().is_some_and(HttpUrl::is_https),
            "applies only to an https URL; remove it",
        );
        for (field, time) in [("refresh", refresh), ("timeout", timeout)] {
            let is_unused = url.is_none() && time.is_some();
            at.field(field)
                .reject_if(is_unused, "applies only to `url` and `discover`; remove it");
        }
        at.field("refresh").min_interval(*refresh, 1000);
        let timeouts = Time(Duration::from_millis(1))..=Time(TIMEOUT_MAX);
        at.field("timeout").in_range(*timeout, timeouts);
    }

    /// The URL of the key set, or of the issuer to discover it from.
    pub(crate) fn remote_url(&self, issuer: Option<&str>) -> Option<HttpUrl> {
        match self.discover {
            true => issuer?.parse().ok().filter(is_issuer),
            false => self.url.clone(),
        }
    }

    pub(super) fn references(&self, namespace: &Arc<str>, path: &str) -> Vec<Dependency<'_>> {
        let ca = self
            .trusted_ca
            .as_ref()
            .and_then(|ca| ca.secret(format!("{path}.trusted_ca")));
        let ca = ca.map(|secret| secret_dependency(secret, namespace));
        let keys = self.hmac.iter().enumerate().map(|(index, key)| {
            key.checked_dependency(format!("{path}.hmac[{index}]"), namespace, hmac_key_error)
        });
        keys.chain(ca).collect()
    }

    pub(super) fn compile(
        &self,
        issuer: Option<&str>,
        context: &CompileContext<'_>,
    ) -> Option<Jwks> {
        let Self {
            url: _,
            discover,
            inline,
            pem,
            hmac,
            trusted_ca,
            refresh,
            timeout,
        } = self;
        if let Some(keys) = inline.as_ref().or_else(|| pem.as_ref().map(|it| &it.keys)) {
            return Some(Jwks::Inline(Arc::new(keys.clone())));
        }
        if !hmac.is_empty() {
            let keys = hmac.iter().map(|key| key.resolve(context));
            return keys.collect::<Option<_>>().map(Jwks::Hmac);
        }
        Some(Jwks::Remote(Arc::new(RemoteJwks {
            url: self.remote_url(issuer)?,
            discovers: *discover,
            trusted_ca: match trusted_ca {
                Some(ca) => Some(ca.compile(context)?),
                None => None,
            },
            refresh: refresh.map_or(REFRESH_DEFAULT, |time| time.0),
            timeout: timeout.map_or(TIMEOUT_DEFAULT, |time| time.0),
        })))
    }
}

/// Whether a discovery document can be below `url`.
pub(crate) fn is_issuer(url: &HttpUrl) -> bool {
    url.uri().query().is_none() && !url.uri().path().contains("/.well-known/")
}

/// Why `value` cannot be an HMAC key. Of a sealed value, only the length is checked.
pub fn hmac_key_error(value: &SecretValue) -> Option<&'static str> {
    // With a public key as the secret, anyone could sign tokens.
    if String::from_utf8_lossy(value.plain().unwrap_or_default()).contains("-----BEGIN ") {
        return Some("is PEM, not a shared secret; put the public key into `jwks.pem`");
    }
    (value.len() < HMAC_KEY_BYTES_MIN)
        .then_some("is shorter than 32 bytes; create it with `openssl rand -hex 32`")
}

/// An issuer whose tokens are accepted.
#[derive(Debug, PartialEq, Eq)]
pub struct Provider {
    /// `None` accepts any issuer.
    pub issuer: Option<String>,
    /// An empty list accepts any audience.
    pub audiences: Vec<String>,
    /// The issuer's keys.
    pub jwks: Jwks,
}

impl fmt::Display for Provider {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match &self.issuer {
            Some(issuer) => write!(f, "issuer {issuer}, ")?,
            None => f.write_str("any issuer, ")?,
        }
        match self.audiences.as_slice() {
            [] => f.write_str("any audience, ")?,
            audiences => write!(f, "audience {}, ", audiences.join(" or "))?,
        }
        match &self.jwks {
            Jwks::Inline(_) => f.write_str("inline keys"),
            Jwks::Hmac(_) => f.write_str("HMAC keys"),
            Jwks::Remote(remote) if remote.discovers => f.write_str("discovered keys"),
            Jwks::Remote(remote) => write!(f, "keys from {remote}"),
        }
    }
}

/// The compiled form of [`JwksSpec`].
#[derive(Debug, PartialEq, Eq)]
pub enum Jwks {
    /// The keys are in the config.
    Inline(Arc<KeySet>),
    /// The keys are shared secrets.
    Hmac(Box<[SecretValueSource]>),
    /// Each node fetches the keys.
    Remote(Arc<RemoteJwks>),
}

/// How to fetch a key set.
#[derive(Debug, PartialEq, Eq)]
pub struct RemoteJwks {
    /// The key set's URL, or the issuer's.
    pub url: HttpUrl,
    /// Whether `url` is the issuer, whose discovery document has the key set's URL.
    pub discovers: bool,
    /// `None` uses the system's CAs.
    pub trusted_ca: Option<CaSource>,
    /// The interval between fetches.
    pub refresh: Duration,
    /// The timeout of a fetch.
    pub timeout: Duration,
}

/// The URL without its query, which may hold an API key.
impl fmt::Display for RemoteJwks {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let url = self.url.to_string();
        f.write_str(url.split('?').next().unwrap_or_default())
    }
}
