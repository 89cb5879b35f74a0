//! Calls to the provider: discovery, tokens, keys and UserInfo (OpenID Connect Core 1.0).

use std::sync::Arc;
use std::time::Duration;

use base64::prelude::{BASE64_STANDARD, Engine};
use bytes::Bytes;
use http::request::Builder;
use http::{Request, header};
use parking_lot::Mutex;
use proxy_client::{Client, Limits, Response};
use proxy_config::filter::jwt::KeySet;
use proxy_config::filter::oidc::Oidc;
use serde::Deserialize;
use serde::de::DeserializeOwned;
use serde_json::Value;
use tokio::sync::Semaphore;
use tokio::time::Instant;

use super::sealed::random_text;
use crate::api::provider::ProviderError;
use crate::api::request::Claims;
use crate::discovery::{self, quoted};
use crate::jwt::verify_once;
use crate::session_store::lock;

const LIMITS: Limits = Limits {
    timeout: Duration::from_secs(10),
    body_bytes_max: 1 << 20,
};
/// How long the discovery document and the keys are used.
const METADATA_LIFETIME: Duration = Duration::from_secs(600);
const DISCOVERY_RETRY_DELAY: Duration = Duration::from_secs(2);
const CLOCK_SKEW: Duration = Duration::from_secs(60);
/// Further logins get a 503. Any client can start one, so refreshes do not share this limit.
const LOGINS_MAX: usize = 256;
const NO_USERINFO: &str = "there is no UserInfo endpoint; remove `userinfo`";

/// Why a login or a refresh failed. The text is for logs, and holds no token.
#[derive(Debug, Clone, thiserror::Error)]
pub(super) enum Failure {
    /// A later attempt may work.
    #[error("{0}")]
    Unavailable(String),
    #[error("{0}")]
    Refused(String),
    /// The code or token is refused. A client can cause this, so it is no evidence about the settings.
    #[error("{0}")]
    BadGrant(String),
}

/// The discovery document.
#[derive(Deserialize)]
pub(super) struct Metadata {
    pub(super) issuer: String,
    pub(super) authorization_endpoint: String,
    pub(super) end_session_endpoint: Option<String>,
    token_endpoint: String,
    jwks_uri: String,
    userinfo_endpoint: Option<String>,
    token_endpoint_auth_methods_supported: Option<Vec<String>>,
    #[serde(skip)]
    keys: Mutex<Option<Arc<KeySet>>>,
}

/// A response of the token endpoint.
#[derive(Deserialize)]
pub(super) struct Tokens {
    pub(super) access_token: String,
    pub(super) id_token: Option<String>,
    pub(super) refresh_token: Option<String>,
    /// Some providers send a string.
    #[serde(default)]
    expires_in: Value,
}

impl Tokens {
    pub(super) fn expires_in(&self) -> Option<u64> {
        let seconds = self.expires_in.as_f64().map(|it| it as u64);
        seconds
            .or_else(|| self.expires_in.as_str()?.parse().ok())
            .filter(|it| *it > 0)
    }
}

struct Discovered {
    result: Result<Arc<Metadata>, Failure>,
    until: Instant,
}

pub(super) struct Provider {
    settings: Arc<Oidc>,
    client_secret: Option<String>,
    client: Client,
    discovered: tokio::sync::Mutex<Option<Discovered>>,
    pub(super) logins: Semaphore,
}

impl Provider {
    pub(super) fn new(settings: Arc<Oidc>, client_secret: Option<String>, client: Client) -> Self {
        Self {
            settings,
            client_secret,
            client,
            discovered: None.into(),
            logins: Semaphore::new(LOGINS_MAX),
        }
    }

    pub(super) async fn metadata(&self) -> Result<Arc<Metadata>, Failure> {
        let mut discovered = self.discovered.lock().await;
        if let Some(known) = discovered.as_ref().filter(|it| Instant::now() < it.until) {
            return known.result.clone();
        }
        let (result, lifetime) = match self.discover().await {
            Ok(metadata) => (Ok(Arc::new(metadata)), METADATA_LIFETIME),
            Err(error) => {
                if discovered.as_ref().is_none_or(|it| it.result.is_ok()) {
                    tracing::warn!(issuer = %self.settings.issuer, %error, "OIDC discovery failed");
                }
                (
                    Err(Failure::Unavailable(error.to_string())),
                    DISCOVERY_RETRY_DELAY,
                )
            }
        };
        let until = Instant::now() + lifetime;
        discovered
            .insert(Discovered { result, until })
            .result
            .clone()
    }

    async fn discover(&self) -> Result<Metadata, Failure> {
        let issuer = &self.settings.issuer;
        let request = Request::get(discovery::document_url(issuer));
        let found: Metadata = self.json("discovery", request, String::new()).await?;
        let required = [
            &found.authorization_endpoint,
            &found.token_endpoint,
            &found.jwks_uri,
        ];
        let optional = found
            .userinfo_endpoint
            .iter()
            .chain(&found.end_session_endpoint);
        let endpoints = required.into_iter().chain(optional);
        discovery::check(issuer, &found.issuer, endpoints).map_err(Failure::Refused)?;
        Ok(found)
    }

    /// Exchanges a code or a refresh token.
    pub(super) async fn tokens(&self, grant: &[(&str, &str)]) -> Result<Tokens, Failure> {
        let (metadata, secret) = (self.metadata().await?, self.client_secret.as_deref());
        let (request, body) =
            Self::token_request(&metadata, &self.settings.client_id, secret, grant);
        self.json("token", request, body).await
    }

    fn token_request(
        metadata: &Metadata,
        id: &str,
        secret: Option<&str>,
        grant: &[(&str, &str)],
    ) -> (Builder, String) {
        let mut request = Request::post(&metadata.token_endpoint)
            .header(header::CONTENT_TYPE, "application/x-www-form-urlencoded");
        let methods = metadata.token_endpoint_auth_methods_supported.as_ref();
        let has_basic = methods.is_none_or(|all| all.iter().any(|it| it == "client_secret_basic"));
        let mut fields = grant.to_vec();
        match secret {
            Some(secret) if has_basic => {
                // RFC 6749, 2.3.1: both parts are form-encoded first.
                let pair = BASE64_STANDARD.encode(form(&[(id, secret)]).replace('=', ":"));
                request = request.header(header::AUTHORIZATION, format!("Basic {pair}"));
            }
            Some(secret) => fields.extend([("client_id", id), ("client_secret", secret)]),
            None => fields.push(("client_id", id)),
        }
        (request, form(&fields))
    }

    /// Takes the steps of a login that need no user, with a code that was never issued.
    pub(super) async fn check(&self, host: &str) -> Result<(), ProviderError> {
        let failed = |error: Failure| ProviderError::Failed(error.to_string());
        let metadata = self.discover().await.map_err(failed)?;
        self.fetch_keys(&metadata).await.map_err(failed)?;
        if self.settings.uses_userinfo && metadata.userinfo_endpoint.is_none() {
            return Err(ProviderError::Failed(NO_USERINFO.into()));
        }
        let (random, uri) = (
            random_text(),
            format!("https://{host}{}", self.settings.callback_path),
        );
        let grant = [
            ("grant_type", "authorization_code"),
            ("code", "skein-rollout-check"),
            ("code_verifier", random.as_str()),
            ("redirect_uri", uri.as_str()),
        ];
        let (id, secret) = (
            self.settings.client_id.as_str(),
            self.client_secret.as_deref(),
        );
        let (request, body) = Self::token_request(&metadata, id, secret, &grant);
        let response = self.exchange("token", request, body).await;
        refuses_only_the_code(&response.map_err(failed)?)?;
        // Some providers look at the code first, and respond like this to any client.
        let (request, body) = match secret {
            Some(_) => Self::token_request(&metadata, id, Some(&random), &grant),
            None => Self::token_request(&metadata, &random, None, &grant),
        };
        let control = self.exchange("token", request, body).await;
        match control {
            Ok(response) if refuses_the_client(&response) => Ok(()),
            _ => Err(ProviderError::Unclear(
                "the token endpoint does not show whether it accepts the client".into(),
            )),
        }
    }

    async fn fetch_keys(&self, metadata: &Metadata) -> Result<KeySet, Failure> {
        let request = Request::get(&metadata.jwks_uri);
        let body = self.send("key", request, String::new()).await;
        let body = body.map_err(|error| Failure::Unavailable(error.to_string()))?;
        let keys = KeySet::from_fetched(&body).map(|(keys, _)| keys);
        keys.map_err(|error| Failure::Unavailable(error.to_string()))
    }

    /// The claims of a valid ID token (3.1.3.7). The caller checks the nonce.
    pub(super) async fn verify(&self, token: &str) -> Result<Claims, Failure> {
        let metadata = self.metadata().await?;
        let invalid = |rule: &str| Failure::Refused(format!("invalid ID token: {rule}"));
        let keys = lock(&metadata.keys).clone();
        let claims = match keys.and_then(|keys| verify_once(token, &keys, CLOCK_SKEW).ok()) {
            Some(claims) => claims,
            // Tokens come only from the provider, so no client can force this fetch.
            None => {
                let keys = Arc::new(self.fetch_keys(&metadata).await?);
                *lock(&metadata.keys) = Some(keys.clone());
                verify_once(token, &keys, CLOCK_SKEW).map_err(invalid)?
            }
        };
        check_claims(&claims, &metadata.issuer, &self.settings.client_id).map_err(invalid)?;
        Ok(claims)
    }

    pub(super) async fn userinfo(&self, access_token: &str) -> Result<Claims, Failure> {
        let Some(url) = self.metadata().await?.userinfo_endpoint.clone() else {
            return Err(Failure::Refused(NO_USERINFO.into()));
        };
        let request =
            Request::get(url).header(header::AUTHORIZATION, format!("Bearer {access_token}"));
        self.json("UserInfo", request, String::new()).await
    }

    async fn json<T: DeserializeOwned>(
        &self,
        endpoint: &str,
        request: Builder,
        body: String,
    ) -> Result<T, Failure> {
        // The decoder's error may quote a token.
        serde_json::from_slice(&self.send(endpoint, request, body).await?).map_err(|_| {
            Failure::Refused(format!("the {endpoint} endpoint sent an invalid response"))
        })
    }

    async fn exchange(
        &self,
        endpoint: &str,
        request: Builder,
        body: String,
    ) -> Result<Response, Failure> {
        let failed =
            |error: String| Failure::Unavailable(format!("the {endpoint} endpoint: {error}"));
        let request = request
            .header(header::ACCEPT, "application/json, */*")
            .body(body.into());
        let request = request.map_err(|error| failed(error.to_string()))?;
        // A request on a reused connection may be sent twice, and a grant works only once.
        let response = self
            .client
            .with_own_connections()
            .send(request, LIMITS)
            .await;
        response.map_err(|error| failed(error.to_string()))
    }

    async fn send(&self, endpoint: &str, request: Builder, body: String) -> Result<Bytes, Failure> {
        let response = self.exchange(endpoint, request, body).await?;
        if response.status.is_success() {
            return Ok(response.body);
        }
        let body: Value = serde_json::from_slice(&response.body).unwrap_or_default();
        let code = body["error"]
            .as_str()
            .map(|it| format!(": {}", quoted(it)))
            .unwrap_or_default();
        let text = format!(
            "the {endpoint} endpoint responded with {}{code}",
            response.status
        );
        Err(match response.status.as_u16() {
            400 | 401 | 403 if endpoint == "token" && !refuses_the_client(&response) => {
                Failure::BadGrant(text)
            }
            400 | 401 | 403 => Failure::Refused(text),
            _ => Failure::Unavailable(text),
        })
    }
}

fn refuses_the_client(response: &Response) -> bool {
    matches!(
        refuses_only_the_code(response),
        Err(ProviderError::Rejected(_) | ProviderError::Failed(_))
    )
}

/// Reads the token endpoint's response to an unknown code (RFC 6749, 5.2).
fn refuses_only_the_code(response: &Response) -> Result<(), ProviderError> {
    let body: Value = serde_json::from_slice(&response.body).unwrap_or_default();
    // Okta reports an unknown client in `errorCode`.
    let code = body["error"]
        .as_str()
        .or_else(|| body["errorCode"].as_str());
    let mut text = format!("the token endpoint responded with {}", response.status);
    text.extend(code.map(|it| format!(": {}", quoted(it))));
    match (response.status.as_u16(), code.unwrap_or_default()) {
        // Auth0 sends a 403, and older versions of Dex `invalid_request`.
        (400 | 403, "invalid_grant") | (400, "invalid_request") => Ok(()),
        (401, "invalid_client" | "unauthorized_client" | "access_denied") => {
            Err(ProviderError::Rejected(text))
        }
        // Keycloak's response to a bad client. Elsewhere it may be about the guessed redirect URI.
        (400, "invalid_client" | "unauthorized_client") => Err(ProviderError::Failed(text)),
        _ => Err(ProviderError::Unclear(text)),
    }
}

fn check_claims(claims: &Claims, issuer: &str, client: &str) -> Result<(), &'static str> {
    let text = |name: &str| claims.get(name).and_then(Value::as_str);
    let audiences = claims.get("aud").and_then(Value::as_array);
    let is_listed = audiences.is_some_and(|all| all.iter().any(|it| it == client));
    let checks = [
        (text("iss") == Some(issuer), "issuer not allowed"),
        (
            is_listed || text("aud") == Some(client),
            "audience not allowed",
        ),
        (
            text("azp").is_none_or(|it| it == client),
            "issued to another client",
        ),
        (
            text("sub").is_some_and(|it| !it.is_empty()),
            "missing subject",
        ),
        (
            claims.get("exp").is_some_and(Value::is_number),
            "missing expiration",
        ),
    ];
    checks
        .into_iter()
        .try_for_each(|(holds, rule)| holds.then_some(()).ok_or(rule))
}

/// `url` with further query parameters.
pub(super) fn with_query(url: &str, fields: &[(&str, &str)]) -> String {
    let separator = if url.contains('?') { '&' } else { '?' };
    format!("{url}{separator}{}", form(fields))
}

fn form(fields: &[(&str, &str)]) -> String {
    form_urlencoded::Serializer::new(String::new())
        .extend_pairs(fields)
        .finish()
}
