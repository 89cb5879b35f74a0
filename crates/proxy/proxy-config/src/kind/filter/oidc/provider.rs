//! The settings that override a provider's discovery document.

use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

use crate::value::url::HttpUrl;

/// Endpoints of an OpenID Connect provider.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
pub struct OidcEndpointsSpec {
    /// Where a browser signs in.
    ///
    /// Default: the discovered `authorization_endpoint`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub authorization: Option<HttpUrl>,
    /// Where codes and refresh tokens are exchanged.
    ///
    /// Default: the discovered `token_endpoint`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub token: Option<HttpUrl>,
    /// The keys that sign ID tokens.
    ///
    /// Default: the discovered `jwks_uri`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub jwks: Option<HttpUrl>,
    /// The UserInfo endpoint.
    ///
    /// Default: the discovered `userinfo_endpoint`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub userinfo: Option<HttpUrl>,
    /// Where a logout revokes the refresh token.
    ///
    /// Default: the discovered `revocation_endpoint`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub revocation: Option<HttpUrl>,
    /// Where a browser signs out. A URL with a query is used as written, without further parameters.
    ///
    /// Default: the discovered `end_session_endpoint`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub end_session: Option<HttpUrl>,
}

impl OidcEndpointsSpec {
    /// Those that are set, each with its name in a discovery document.
    pub fn overrides(&self) -> impl Iterator<Item = (&'static str, &HttpUrl)> {
        let Self {
            authorization,
            token,
            jwks,
            userinfo,
            revocation,
            end_session,
        } = self;
        let all = [
            ("authorization_endpoint", authorization),
            ("token_endpoint", token),
            ("jwks_uri", jwks),
            ("userinfo_endpoint", userinfo),
            ("revocation_endpoint", revocation),
            ("end_session_endpoint", end_session),
        ];
        all.into_iter()
            .filter_map(|(name, url)| Some((name, url.as_ref()?)))
    }
}

/// How a client sends its secret to the provider.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "snake_case")]
pub enum OidcClientAuth {
    /// In the `Authorization` header (`client_secret_basic`).
    Basic,
    /// In the request body (`client_secret_post`).
    Post,
}

/// What a logout does at the provider, if that has the endpoints for it.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "snake_case")]
pub enum ProviderLogout {
    /// Revokes the refresh token, and redirects the browser to the provider's logout.
    #[default]
    Full,
    /// Only revokes the refresh token.
    Revoke,
    /// Does neither.
    None,
}
