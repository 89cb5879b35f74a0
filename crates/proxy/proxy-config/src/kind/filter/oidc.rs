//! The settings of the `oidc` filter.

mod provider;

use std::collections::BTreeMap;
use std::fmt;
use std::sync::Arc;
use std::time::Duration;

use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

use super::FilterSettings;
use super::credentials::{is_printable, one_or_more};
use super::jwt::{ClaimHeader, is_issuer, validate_claim_headers};
use crate::kind::context::CompileContext;
use crate::kind::dependency::Dependency;
use crate::kind::secret::secret_dependency;
use crate::policy::tls::CaSource;
use crate::validation::Validator;
use crate::value::http::HeaderName;
use crate::value::is_default;
use crate::value::secret::{SecretValueRef, SecretValueSource, Shape};
use crate::value::tls::TrustedCa;
use crate::value::units::Time;
use crate::value::url::HttpUrl;
pub use provider::{OidcClientAuth, OidcEndpointsSpec, ProviderLogout};

/// The longest `session_lifetime`.
pub const LIFETIME_MAX: Duration = Duration::from_secs(30 * 24 * 3600);
const LIFETIME_DEFAULT: Duration = Duration::from_secs(12 * 3600);
const MAX_STALE_DEFAULT: Duration = Duration::from_secs(3600);
const COOKIE_SECRET_BYTES_MIN: usize = 32;
const ENTRIES_MAX: usize = 64;
/// The parameters of an authorization request that the flow depends on.
const RESERVED_PARAMETERS: [&str; 9] = [
    "client_id",
    "code_challenge",
    "code_challenge_method",
    "nonce",
    "redirect_uri",
    "response_mode",
    "response_type",
    "scope",
    "state",
];

/// Signs browsers in at an OpenID Connect provider.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
pub struct OidcSpec {
    /// The provider's issuer URL. Its endpoints and keys are discovered.
    pub issuer: HttpUrl,
    /// The id of the client that is registered at the provider.
    pub client_id: String,
    /// The client's secret.
    ///
    /// Default: none, for a public client.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub client_secret: Option<SecretValueRef>,
    /// At least 32 random bytes that encrypt sessions. A new value ends all sessions.
    pub cookie_secret: SecretValueRef,
    /// The CAs that verify the provider.
    ///
    /// Default: the system's CAs.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub trusted_ca: Option<TrustedCa>,
    /// The scopes to request, in addition to `openid`.
    ///
    /// Default: none.
    #[serde(
        default,
        deserialize_with = "one_or_more",
        skip_serializing_if = "Vec::is_empty"
    )]
    pub scopes: Vec<String>,
    /// Further parameters of the authorization request, such as `prompt` or `audience`.
    ///
    /// Default: none.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub parameters: BTreeMap<String, String>,
    /// Adds the claims of the provider's UserInfo endpoint to those of the ID token.
    ///
    /// Default: `false`.
    #[serde(default, skip_serializing_if = "is_default")]
    pub userinfo: bool,
    /// For each claim, the header in which the upstream receives it. A client cannot set these
    /// headers. Dots select nested claims.
    ///
    /// Default: none.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub claims_to_headers: BTreeMap<String, HeaderName>,
    /// Sends the access token to the upstream, as `Authorization: Bearer`.
    ///
    /// Default: `false`.
    #[serde(default, skip_serializing_if = "is_default")]
    pub forward_access_token: bool,
    /// The path of the redirect URI. It must match a route that runs this filter.
    ///
    /// Default: `/oauth2/callback`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub callback_path: Option<String>,
    /// The path that ends the session. It must match a route that runs this filter.
    ///
    /// Default: `/oauth2/logout`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub logout_path: Option<String>,
    /// Where the browser goes after a logout. It must be registered at the provider.
    ///
    /// Default: the provider's own page.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub post_logout_url: Option<HttpUrl>,
    /// The time from a login to the end of its session, from `1m` to `720h`.
    ///
    /// Default: `12h`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub session_lifetime: Option<Time>,
    /// How long a session continues after its refresh was due, while the provider or the store is
    /// unavailable. At most `720h`.
    ///
    /// Default: `1h`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub max_stale: Option<Time>,
    /// The claims that a session keeps for later filters, in addition to those of
    /// `claims_to_headers`. A rule that needs a dropped claim denies the request.
    ///
    /// Default: all that fit into the cookies.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub keep_claims: Option<Vec<String>>,
    /// The URL of the discovery document, which must still name `issuer`.
    ///
    /// Default: `/.well-known/openid-configuration` below `issuer`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub discovery_url: Option<HttpUrl>,
    /// Endpoints that replace the discovered ones.
    ///
    /// Default: none.
    #[serde(default, skip_serializing_if = "is_default")]
    pub endpoints: OidcEndpointsSpec,
    /// How `client_secret` is sent.
    ///
    /// Default: `basic`, unless the discovery document lists only other methods.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub client_auth: Option<OidcClientAuth>,
    /// What a logout does at the provider.
    ///
    /// Default: `full`.
    #[serde(default, skip_serializing_if = "is_default")]
    pub provider_logout: ProviderLogout,
}

impl FilterSettings for OidcSpec {
    type Compiled = Oidc;

    fn validate(&self, at: Validator<'_>) {
        let Self {
            issuer,
            client_id,
            client_secret,
            cookie_secret,
            trusted_ca,
            scopes,
            parameters,
            userinfo: _,
            claims_to_headers,
            forward_access_token: _,
            callback_path: _,
            logout_path: _,
            post_logout_url: _,
            session_lifetime,
            max_stale,
            keep_claims,
            discovery_url: _,
            endpoints: _,
            client_auth,
            provider_logout: _,
        } = self;
        at.field("issuer").reject_if(
            !is_issuer(issuer),
            "this is not an issuer; copy `issuer` from the provider's discovery document",
        );
        at.field("client_id").reject_if(
            client_id.is_empty() || !is_printable(client_id),
            "the id is empty or not printable ASCII; copy it from the provider",
        );
        at.field("cookie_secret").reject_if(
            client_secret.as_ref() == Some(cookie_secret),
            "the provider knows this value; create another with `openssl rand -hex 32`",
        );
        at.field("trusted_ca").reject_if(
            trusted_ca.is_some() && !self.provider_urls().any(HttpUrl::is_https),
            "applies only to an https URL; remove it",
        );
        at.field("client_auth").reject_if(
            client_auth.is_some() && client_secret.is_none(),
            "applies only with `client_secret`; remove it",
        );
        validate_request(scopes, parameters, at);
        let kept = keep_claims.as_ref().map_or(0, Vec::len);
        at.field("keep_claims")
            .max_entries(kept, ENTRIES_MAX, "remove some");
        at.field("max_stale")
            .in_range(*max_stale, Time(Duration::ZERO)..=Time(LIFETIME_MAX));
        let lifetimes = Time(Duration::from_secs(60))..=Time(LIFETIME_MAX);
        at.field("session_lifetime")
            .in_range(*session_lifetime, lifetimes);
        validate_claim_headers(claims_to_headers, None, "remove some", at);
        self.validate_paths(at);
    }

    fn references(&self, namespace: &Arc<str>, path: &str) -> Vec<Dependency<'_>> {
        let field = |name: &str| format!("{path}.{name}");
        let cookie =
            self.cookie_secret
                .checked_dependency(field("cookie_secret"), namespace, |value| {
                    (value.len() < COOKIE_SECRET_BYTES_MIN).then_some(
                        "is shorter than 32 bytes; create it with `openssl rand -hex 32`",
                    )
                });
        let client = self.client_secret.as_ref().map(|secret| {
            secret.checked_dependency(field("client_secret"), namespace, |value| {
                (value.shape() != Shape::Line)
                    .then_some("is not one line of visible ASCII; copy it from the provider")
            })
        });
        let ca = self
            .trusted_ca
            .as_ref()
            .and_then(|ca| ca.secret(field("trusted_ca")));
        let ca = ca.map(|secret| secret_dependency(secret, namespace));
        [Some(cookie), client, ca].into_iter().flatten().collect()
    }

    fn compile(&self, context: &CompileContext<'_>) -> Option<Oidc> {
        let Self {
            issuer,
            client_id,
            client_secret,
            cookie_secret,
            trusted_ca,
            scopes,
            parameters,
            userinfo,
            claims_to_headers,
            forward_access_token,
            callback_path: _,
            logout_path: _,
            post_logout_url,
            session_lifetime,
            max_stale,
            keep_claims,
            discovery_url,
            endpoints,
            client_auth,
            provider_logout,
        } = self;
        let scopes = scopes.iter().filter(|scope| *scope != "openid");
        Some(Oidc {
            issuer: issuer.clone(),
            client_id: client_id.clone(),
            client_secret: match client_secret {
                Some(secret) => Some(secret.resolve(context)?),
                None => None,
            },
            cookie_secret: cookie_secret.resolve(context)?,
            trusted_ca: match trusted_ca {
                Some(ca) => Some(ca.compile(context)?),
                None => None,
            },
            scope: scopes.fold("openid".to_owned(), |all, scope| format!("{all} {scope}")),
            parameters: parameters.clone(),
            uses_userinfo: *userinfo,
            claim_headers: ClaimHeader::compile_all(claims_to_headers),
            trusted_headers: claims_to_headers
                .values()
                .filter_map(HeaderName::to_http)
                .collect(),
            forwards_access_token: *forward_access_token,
            callback_path: self.callback_path().to_owned(),
            logout_path: self.logout_path().to_owned(),
            post_logout_url: post_logout_url.clone(),
            session_lifetime: session_lifetime.map_or(LIFETIME_DEFAULT, |time| time.0),
            max_stale: max_stale.map_or(MAX_STALE_DEFAULT, |time| time.0),
            keep_claims: keep_claims.clone(),
            discovery_url: discovery_url.clone(),
            endpoints: endpoints.clone(),
            client_auth: *client_auth,
            provider_logout: *provider_logout,
        })
    }
}

impl OidcSpec {
    /// The configured URLs of the identity provider.
    pub fn provider_urls(&self) -> impl Iterator<Item = &HttpUrl> {
        let endpoints = self.endpoints.overrides().map(|(_, url)| url);
        endpoints.chain(&self.discovery_url).chain([&self.issuer])
    }

    fn callback_path(&self) -> &str {
        self.callback_path.as_deref().unwrap_or("/oauth2/callback")
    }

    fn logout_path(&self) -> &str {
        self.logout_path.as_deref().unwrap_or("/oauth2/logout")
    }

    /// Both are compared with the normalized path of a request.
    fn validate_paths(&self, at: Validator<'_>) {
        let is_plain = |segment: &str| {
            !matches!(segment, "" | "." | "..")
                && segment
                    .bytes()
                    .all(|it| it.is_ascii_alphanumeric() || b"-._~".contains(&it))
        };
        let (callback, logout) = (self.callback_path(), self.logout_path());
        for (field, path) in [("callback_path", callback), ("logout_path", logout)] {
            at.field(field).reject_if(
                !path
                    .strip_prefix('/')
                    .is_some_and(|rest| rest.split('/').all(is_plain)),
                "this is not a plain path; write it like /auth/done, without a host or a query",
            );
        }
        at.reject_if(
            callback == logout,
            "`callback_path` and `logout_path` are equal; change one",
        );
    }
}

/// Checks what goes into the authorization request.
fn validate_request(scopes: &[String], parameters: &BTreeMap<String, String>, at: Validator<'_>) {
    let (at_scopes, at_parameters) = (at.field("scopes"), at.field("parameters"));
    at_scopes.max_entries(scopes.len(), ENTRIES_MAX, "remove some");
    for (index, scope) in scopes.iter().enumerate() {
        at_scopes.item(index).reject_if(
            scope.is_empty() || !scope.bytes().all(|byte| byte.is_ascii_graphic()),
            "a scope is one word; write a list such as [email, profile]",
        );
    }
    at_parameters.max_entries(parameters.len(), ENTRIES_MAX, "remove some");
    for name in parameters.keys() {
        at_parameters.field(name).reject_if(
            RESERVED_PARAMETERS.contains(&name.as_str()),
            "the filter controls this parameter; remove it",
        );
    }
}

/// The compiled form of [`OidcSpec`].
#[derive(Debug, PartialEq, Eq)]
pub struct Oidc {
    /// The provider.
    pub issuer: HttpUrl,
    /// The client's id, which is also the audience of ID tokens.
    pub client_id: String,
    /// `None` for a public client.
    pub client_secret: Option<SecretValueSource>,
    /// What the filter's keys are derived from.
    pub cookie_secret: SecretValueSource,
    /// `None` uses the system's CAs.
    pub trusted_ca: Option<CaSource>,
    /// The scopes, separated by spaces.
    pub scope: String,
    /// Further parameters of the authorization request.
    pub parameters: BTreeMap<String, String>,
    /// Whether to call the UserInfo endpoint.
    pub uses_userinfo: bool,
    /// The claims to send to the upstream.
    pub claim_headers: Box<[ClaimHeader]>,
    /// The headers of `claim_headers`.
    pub trusted_headers: Box<[http::HeaderName]>,
    /// Whether the upstream receives the access token.
    pub forwards_access_token: bool,
    /// The path of the redirect URI.
    pub callback_path: String,
    /// The path that ends a session.
    pub logout_path: String,
    /// Where the browser goes after a logout.
    pub post_logout_url: Option<HttpUrl>,
    /// The time from a login to the end of its session.
    pub session_lifetime: Duration,
    /// How long a session continues after its refresh was due.
    pub max_stale: Duration,
    /// `None` keeps all claims that fit.
    pub keep_claims: Option<Vec<String>>,
    /// `None` for the document below `issuer`.
    pub discovery_url: Option<HttpUrl>,
    /// Replacements for the discovered endpoints.
    pub endpoints: OidcEndpointsSpec,
    /// `None` follows the discovery document.
    pub client_auth: Option<OidcClientAuth>,
    /// What a logout does at the provider.
    pub provider_logout: ProviderLogout,
}

impl fmt::Display for Oidc {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(
            f,
            "login at {} as client {}; callback {}, logout {}",
            self.issuer, self.client_id, self.callback_path, self.logout_path
        )
    }
}
