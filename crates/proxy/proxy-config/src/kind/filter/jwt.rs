//! The settings of the `jwt` filter.

mod key;
mod key_set;
mod pem;
mod provider;

use std::collections::{BTreeMap, HashSet};
use std::fmt;
use std::sync::Arc;
use std::time::Duration;

use schemars::JsonSchema;
use serde::{Deserialize, Serialize};
use serde_json::{Map, Value};

use super::FilterSettings;
use super::credentials::{
    CredentialPolicy, CredentialSourceSpec, Source, one_or_more, validate_trusted_header,
};
use crate::kind::context::CompileContext;
use crate::kind::dependency::Dependency;
use crate::validation::Validator;
use crate::value::http::HeaderName;
use crate::value::is_default;
use crate::value::units::Time;
pub use key::{Algorithm, Curve, KeyMaterial, PublicKey};
pub use key_set::{CANDIDATE_KEYS_MAX, KeySet, SkippedKeys};
pub use pem::PublicKeyPem;
pub(super) use provider::is_issuer;
pub use provider::{Jwks, JwksSpec, JwtProviderSpec, Provider, RemoteJwks, hmac_key_error};

const PROVIDERS_MAX: usize = 32;
const CLAIM_HEADERS_MAX: usize = 64;
const CLOCK_SKEW_DEFAULT: Duration = Duration::from_secs(60);
const CLOCK_SKEW_MAX: Duration = Duration::from_secs(3600);

/// Requires a valid JSON Web Token. It needs either `jwks` or `providers`.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
pub struct JwtSpec {
    /// The exact value of the `iss` claim.
    ///
    /// Default: any issuer.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub issuer: Option<String>,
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
    /// The keys that sign the tokens.
    ///
    /// Default: none.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub jwks: Option<JwksSpec>,
    /// Several issuers, in place of `issuer`, `audiences` and `jwks`. A token's `iss` claim selects
    /// one of them.
    ///
    /// Default: none.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub providers: Vec<JwtProviderSpec>,
    /// Where to look for the token. The first place that has one is used.
    ///
    /// Default: `Authorization: Bearer`.
    #[serde(
        default,
        deserialize_with = "one_or_more",
        skip_serializing_if = "Vec::is_empty"
    )]
    pub from: Vec<CredentialSourceSpec>,
    /// Lets requests without a token pass. An invalid token is still rejected.
    ///
    /// Default: `false`.
    #[serde(default, skip_serializing_if = "is_default")]
    pub optional: bool,
    /// Forwards the token to the upstream instead of removing it.
    ///
    /// Default: `false`.
    #[serde(default, skip_serializing_if = "is_default")]
    pub forward: bool,
    /// The tolerance for the `exp` and `nbf` claims, at most `1h`.
    ///
    /// Default: `1m`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub clock_skew: Option<Time>,
    /// Rejects tokens without an `exp` claim.
    ///
    /// Default: `false`.
    #[serde(default, skip_serializing_if = "is_default")]
    pub require_expiration: bool,
    /// For each claim, the header in which the upstream receives it. A client cannot set these
    /// headers. Dots select nested claims.
    ///
    /// Default: none.
    #[serde(
        default,
        alias = "claim_to_headers",
        skip_serializing_if = "BTreeMap::is_empty"
    )]
    pub claims_to_headers: BTreeMap<String, HeaderName>,
    /// A header in which the upstream receives all claims, as JSON in base64url. A client cannot
    /// set it.
    ///
    /// Default: none.
    #[serde(
        default,
        alias = "forward_payload_header",
        skip_serializing_if = "Option::is_none"
    )]
    pub payload_header: Option<HeaderName>,
}

impl FilterSettings for JwtSpec {
    type Compiled = Jwt;

    fn validate(&self, at: Validator<'_>) {
        let Self {
            issuer,
            audiences,
            jwks,
            providers,
            from,
            optional: _,
            forward: _,
            clock_skew,
            require_expiration: _,
            claims_to_headers,
            payload_header,
        } = self;
        if providers.is_empty() {
            provider::validate_claims(issuer.as_deref(), audiences, at);
            match jwks {
                Some(jwks) => jwks.validate(issuer.as_deref(), at.field("jwks")),
                None => at.reject(
                    "`jwks` is missing; add `jwks: { url: URL }` or `jwks: { discover: true }`",
                ),
            }
        } else {
            at.reject_if(
                issuer.is_some() || !audiences.is_empty() || jwks.is_some(),
                "`providers` replaces `issuer`, `audiences` and `jwks`; move them into its entries",
            );
            let at = at.field("providers");
            at.max_entries(providers.len(), PROVIDERS_MAX, "remove some");
            at.unique(providers.iter().map(|provider| &provider.issuer));
            for (index, provider) in providers.iter().enumerate() {
                provider.validate(at.item(index));
            }
        }
        CredentialSourceSpec::validate_all(from, at.field("from"));
        let skews = Time(Duration::ZERO)..=Time(CLOCK_SKEW_MAX);
        at.field("clock_skew").in_range(*clock_skew, skews);
        let remedy = "use `payload_header`";
        validate_claim_headers(claims_to_headers, payload_header.as_ref(), remedy, at);
    }

    fn references(&self, namespace: &Arc<str>, path: &str) -> Vec<Dependency<'_>> {
        let own = self.jwks.iter().map(|jwks| (jwks, format!("{path}.jwks")));
        let listed = self.providers.iter().enumerate();
        let listed =
            listed.map(|(index, it)| (&it.jwks, format!("{path}.providers[{index}].jwks")));
        let all = own.chain(listed);
        all.flat_map(|(jwks, path)| jwks.references(namespace, &path))
            .collect()
    }

    fn compile(&self, context: &CompileContext<'_>) -> Option<Jwt> {
        let Self {
            issuer,
            audiences,
            jwks,
            providers,
            from,
            optional,
            forward,
            clock_skew,
            require_expiration,
            claims_to_headers,
            payload_header,
        } = self;
        let providers: Box<[Provider]> = match jwks {
            Some(jwks) => Box::new([Provider {
                issuer: issuer.clone(),
                audiences: audiences.clone(),
                jwks: jwks.compile(issuer.as_deref(), context)?,
            }]),
            None => providers
                .iter()
                .map(|it| it.compile(context))
                .collect::<Option<_>>()?,
        };
        let headers = claims_to_headers.values().chain(payload_header);
        Some(Jwt {
            providers,
            policy: CredentialPolicy {
                sources: CredentialSourceSpec::compile_all(from, Source::bearer())?,
                is_optional: *optional,
                forwards: *forward,
                trusted_headers: headers.filter_map(HeaderName::to_http).collect(),
            },
            clock_skew: clock_skew.map_or(CLOCK_SKEW_DEFAULT, |time| time.0),
            requires_expiration: *require_expiration,
            claim_headers: ClaimHeader::compile_all(claims_to_headers),
            payload_header: payload_header.as_ref().and_then(HeaderName::to_http),
        })
    }
}

/// `remedy` is for too many claims.
pub(super) fn validate_claim_headers(
    claims: &BTreeMap<String, HeaderName>,
    payload: Option<&HeaderName>,
    remedy: &str,
    at: Validator<'_>,
) {
    let mut seen = HashSet::new();
    let mut validate = |header: &HeaderName, at: Validator<'_>| {
        validate_trusted_header(header, at);
        if !seen.insert(header.as_str().replace('_', "-")) {
            at.reject_duplicate(header);
        }
    };
    let at_claims = at.field("claims_to_headers");
    at_claims.max_entries(claims.len(), CLAIM_HEADERS_MAX, remedy);
    for (claim, header) in claims {
        let at = at_claims.field(claim);
        at.reject_if(
            claim.is_empty(),
            "the claim's name is empty; use a name such as sub",
        );
        // If they are swapped, the header that the upstream trusts is unprotected.
        at.reject_if(
            claim.to_ascii_lowercase().starts_with("x-") && !header.as_str().contains('-'),
            format_args!("the claim comes before the header; write `{header}: {claim}`"),
        );
        validate(header, at);
    }
    if let Some(header) = payload {
        validate(header, at.field("payload_header"));
    }
}

/// The compiled form of [`JwtSpec`].
#[derive(Debug, PartialEq, Eq)]
pub struct Jwt {
    /// At least one. If there are more, each has its own issuer.
    pub providers: Box<[Provider]>,
    /// Where the token is, and what happens to it.
    pub policy: CredentialPolicy,
    /// The tolerance for `exp` and `nbf`.
    pub clock_skew: Duration,
    /// Whether a token must have `exp`.
    pub requires_expiration: bool,
    /// The claims to send to the upstream.
    pub claim_headers: Box<[ClaimHeader]>,
    /// The header for the token's encoded payload.
    pub payload_header: Option<http::HeaderName>,
}

impl Jwt {
    /// The headers that the filter sets.
    pub fn trusted_headers(&self) -> &[http::HeaderName] {
        &self.policy.trusted_headers
    }
}

impl fmt::Display for Jwt {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        for provider in &self.providers {
            write!(f, "{provider}; ")?;
        }
        write!(f, "token {}", self.policy)
    }
}

/// A claim, and the header that carries it.
#[derive(Debug, PartialEq, Eq)]
pub struct ClaimHeader {
    /// The name for [`find_claim`].
    pub claim: Box<str>,
    /// The header.
    pub header: http::HeaderName,
}

impl ClaimHeader {
    pub(super) fn compile_all(claims: &BTreeMap<String, HeaderName>) -> Box<[Self]> {
        let claim_header = |(claim, header): (&String, &HeaderName)| {
            Some(Self {
                claim: claim.as_str().into(),
                header: header.to_http()?,
            })
        };
        claims.iter().filter_map(claim_header).collect()
    }
}

/// Looks up a claim. A dot selects a nested claim, unless it is part of a claim's own name, as in
/// `https://example.com/app.role`. Longer names take precedence.
pub fn find_claim<'a>(claims: &'a Map<String, Value>, name: &str) -> Option<&'a Value> {
    claims.get(name).or_else(|| {
        name.rmatch_indices('.').find_map(|(dot, _)| {
            find_claim(claims.get(&name[..dot])?.as_object()?, &name[dot + 1..])
        })
    })
}
