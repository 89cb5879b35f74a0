//! Calls to the provider: discovery, tokens, keys and UserInfo (OpenID Connect Core 1.0).

use std::sync::Arc;
use std::time::Duration;

use base64::prelude::{BASE64_STANDARD, Engine};
use bytes::Bytes;
use http::request::Builder;
use http::{Method, Request, header};
use parking_lot::Mutex;
use proxy_client::{Client, Limits};
use proxy_config::filter::jwt::KeySet;
use proxy_config::filter::oidc::{Oidc, OidcClientAuth};
use serde::Deserialize;
use serde::de::DeserializeOwned;
use serde_json::{Map, Value};
use tokio::sync::Semaphore;
use tokio::time::Instant;

use super::failure::{ErrorResponse, Failure, Problems};
use super::sealed::random_text;
use crate::api::provider::ProviderError;
use crate::api::request::Claims;
use crate::discovery;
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

/// The discovery document.
#[derive(Deserialize)]
pub(super) struct Metadata {
    pub(super) issuer: String,
    pub(super) authorization_endpoint: String,
    pub(super) end_session_endpoint: Option<String>,
    token_endpoint: String,
    jwks_uri: String,
    userinfo_endpoint: Option<String>,
    revocation_endpoint: Option<String>,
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
    pub(super) problems: Problems,
}

impl Provider {
    pub(super) fn new(settings: Arc<Oidc>, client_secret: Option<String>, client: Client) -> Self {
        Self {
            problems: Problems::new(settings.clone()),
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
                self.problems.report("OIDC discovery failed", &error);
                // A maintenance page looks like a wrong URL, and must not end sessions.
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
        let own_url = self.settings.discovery_url.as_ref();
        let url = own_url.map_or_else(|| discovery::document_url(issuer), ToString::to_string);
        let mut document: Map<String, Value> = self
            .json("discovery", Request::get(url), String::new())
            .await?;
        let overrides = || self.settings.endpoints.overrides();
        document
            .extend(overrides().map(|(name, url)| (name.to_owned(), Value::from(url.to_string()))));
        let mut found: Metadata =
            serde_json::from_value(document.into()).map_err(|_| invalid_response("discovery"))?;
        // Only the config can give up TLS.
        let needs_check = |url: &&String| {
            let is_internal =
                own_url.is_some_and(|it| !it.is_https()) && url.starts_with("http://");
            !is_internal && overrides().all(|(_, own)| own.to_string().as_str() != url.as_str())
        };
        let revocation = found.revocation_endpoint.iter().filter(needs_check);
        if discovery::check(issuer, &found.issuer, revocation).is_err() {
            found.revocation_endpoint = None;
        }
        let required = [
            &found.authorization_endpoint,
            &found.token_endpoint,
            &found.jwks_uri,
        ];
        let optional = found
            .userinfo_endpoint
            .iter()
            .chain(&found.end_session_endpoint);
        let endpoints = required.into_iter().chain(optional).filter(needs_check);
        discovery::check(issuer, &found.issuer, endpoints).map_err(Failure::Misconfigured)?;
        Ok(found)
    }

    /// Exchanges a code or a refresh token.
    pub(super) async fn tokens(&self, grant: &[(&str, &str)]) -> Result<Tokens, Failure> {
        let (metadata, secret) = (self.metadata().await?, self.client_secret.as_deref());
        let (request, body) =
            self.authenticated(&metadata, &self.settings.client_id, secret, grant);
        let request = request.uri(&metadata.token_endpoint);
        let response = match self.exchange("token", request, body).await? {
            Ok(body) => {
                return serde_json::from_slice(&body).map_err(|_| invalid_response("token"));
            }
            Err(response) => response,
        };
        let is_login = grant.iter().any(|(name, _)| *name == "code");
        let is_unexpected = is_login && !response.is_about_the_grant();
        let failure = response.into_failure();
        // A missing secret or a firewall may look like this, but so may a client's malformed code.
        if is_unexpected && matches!(failure, Failure::Refused(_)) {
            self.problems.report("an OIDC login failed", &failure);
        }
        Err(failure)
    }

    /// RFC 7009, if the provider offers it.
    pub(super) async fn revoke(&self, refresh_token: &str) -> Result<(), Failure> {
        let (metadata, secret) = (self.metadata().await?, self.client_secret.as_deref());
        let Some(url) = &metadata.revocation_endpoint else {
            return Ok(());
        };
        let fields = [
            ("token", refresh_token),
            ("token_type_hint", "refresh_token"),
        ];
        let (request, body) =
            self.authenticated(&metadata, &self.settings.client_id, secret, &fields);
        self.send("revocation", request.uri(url), body)
            .await
            .map(drop)
    }

    /// A form with the client's credentials. The caller sets the URL.
    fn authenticated(
        &self,
        metadata: &Metadata,
        id: &str,
        secret: Option<&str>,
        grant: &[(&str, &str)],
    ) -> (Builder, String) {
        let mut request = Request::builder()
            .method(Method::POST)
            .header(header::CONTENT_TYPE, "application/x-www-form-urlencoded");
        let methods = metadata.token_endpoint_auth_methods_supported.as_ref();
        let has_basic = match self.settings.client_auth {
            Some(method) => method == OidcClientAuth::Basic,
            None => methods.is_none_or(|all| all.iter().any(|it| it == "client_secret_basic")),
        };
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
        let url = &metadata.token_endpoint;
        let (request, body) = self.authenticated(&metadata, id, secret, &grant);
        let response = self.exchange("token", request.uri(url), body).await;
        let Err(refusal) = response.map_err(failed)? else {
            return Err(ProviderError::Unclear(
                "the token endpoint accepts an unknown code".into(),
            ));
        };
        refusal.refuses_only_the_code()?;
        // Some providers look at the code first, and respond like this to any client.
        let (request, body) = match secret {
            Some(_) => self.authenticated(&metadata, id, Some(&random), &grant),
            None => self.authenticated(&metadata, &random, None, &grant),
        };
        let control = self.exchange("token", request.uri(url), body).await;
        let refusal = control.ok().and_then(Result::err);
        match refusal.map(ErrorResponse::refuses_only_the_code) {
            Some(Err(ProviderError::Rejected(_) | ProviderError::Failed(_))) => Ok(()),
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
        let invalid = |rule: &str| Failure::Misconfigured(format!("invalid ID token: {rule}"));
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
            return Err(Failure::Misconfigured(NO_USERINFO.into()));
        };
        let request =
            Request::get(url).header(header::AUTHORIZATION, format!("Bearer {access_token}"));
        self.json("UserInfo", request, String::new()).await
    }

    async fn json<T: DeserializeOwned>(
        &self,
        endpoint: &'static str,
        request: Builder,
        body: String,
    ) -> Result<T, Failure> {
        // The decoder's error may quote a token.
        serde_json::from_slice(&self.send(endpoint, request, body).await?)
            .map_err(|_| invalid_response(endpoint))
    }

    async fn exchange(
        &self,
        endpoint: &'static str,
        request: Builder,
        body: String,
    ) -> Result<Result<Bytes, ErrorResponse>, Failure> {
        let failed =
            |error: String| Failure::Unavailable(format!("the {endpoint} endpoint: {error}"));
        let request = request
            .header(header::ACCEPT, "application/json, */*")
            .body(Bytes::from(body));
        let request = request.map_err(|error| failed(error.to_string()))?;
        let secrets = self.secrets_of(&request);
        // A request on a reused connection may be sent twice, and a grant works only once.
        let response = self
            .client
            .with_own_connections()
            .send(request, LIMITS)
            .await;
        let response = response.map_err(|error| failed(error.to_string()))?;
        Ok(match response.status.is_success() {
            true => Ok(response.body),
            false => Err(ErrorResponse::new(endpoint, &response, &secrets)),
        })
    }

    /// The credentials in a request, both plain and form-encoded.
    fn secrets_of(&self, request: &Request<Bytes>) -> Vec<String> {
        let authorization = request.headers().get(header::AUTHORIZATION);
        let authorization =
            authorization.and_then(|it| Some(it.to_str().ok()?.split_once(' ')?.1.to_owned()));
        let fields = form_urlencoded::parse(request.body())
            .filter(|(name, _)| {
                matches!(
                    &**name,
                    "code" | "code_verifier" | "refresh_token" | "token"
                )
            })
            .map(|(_, value)| value.into_owned());
        // The code comes last, because a client could choose it to break up another secret.
        let all = authorization
            .into_iter()
            .chain(self.client_secret.clone())
            .chain(fields);
        all.flat_map(|it| {
            [
                form_urlencoded::byte_serialize(it.as_bytes()).collect::<String>(),
                it,
            ]
        })
        .collect()
    }

    async fn send(
        &self,
        endpoint: &'static str,
        request: Builder,
        body: String,
    ) -> Result<Bytes, Failure> {
        let response = self.exchange(endpoint, request, body).await?;
        response.map_err(ErrorResponse::into_failure)
    }
}

fn invalid_response(endpoint: &str) -> Failure {
    Failure::Misconfigured(format!("the {endpoint} endpoint sent an invalid response"))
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
