//! Tells a refused user, a broken set-up and an outage apart, and reports the last two.

use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;
use proxy_client::Response;
use proxy_config::filter::oidc::Oidc;
use serde_json::Value;
use tokio::time::Instant;

use crate::api::provider::{LoginProblem, ProviderError};
use crate::discovery::quoted;

const WARNING_INTERVAL: Duration = Duration::from_secs(60);
/// A node without logins cannot notice a fix at the provider.
const PROBLEM_LIFETIME: Duration = Duration::from_secs(3600);

/// Why a login or a refresh failed. The text is for logs, and holds no credential.
#[derive(Debug, Clone, thiserror::Error)]
pub(super) enum Failure {
    /// A later attempt may work.
    #[error("{0}")]
    Unavailable(String),
    /// The settings do not fit the provider.
    #[error("{0}")]
    Misconfigured(String),
    /// The user, code or token is refused. A client can cause this, so it is no evidence about the
    /// settings.
    #[error("{0}")]
    Refused(String),
}

/// An error response of the provider (RFC 6749, 5.2).
pub(super) struct ErrorResponse {
    endpoint: &'static str,
    status: u16,
    code: String,
    text: String,
}

impl ErrorResponse {
    /// The response may repeat the request's `secrets`.
    pub(super) fn new(endpoint: &'static str, response: &Response, secrets: &[String]) -> Self {
        let body: Value = serde_json::from_slice(&response.body).unwrap_or_default();
        // The second name is Okta's, for an unknown client.
        let [code, description] = [
            ["error", "errorCode"],
            ["error_description", "errorSummary"],
        ]
        .map(|names| names.into_iter().find_map(|name| body[name].as_str()));
        let mut text = format!("the {endpoint} endpoint responded with {}", response.status);
        for words in code.into_iter().chain(description) {
            let secrets = secrets.iter().filter(|it| !it.is_empty());
            let words = secrets.fold(words.to_owned(), |all, it| all.replace(it.as_str(), "***"));
            text = format!("{text}: {}", quoted(&words));
        }
        Self {
            endpoint,
            status: response.status.as_u16(),
            code: code.unwrap_or_default().to_owned(),
            text,
        }
    }

    pub(super) fn is_about_the_grant(&self) -> bool {
        matches!(&*self.code, "invalid_grant" | "access_denied")
    }

    pub(super) fn into_failure(self) -> Failure {
        let kind: fn(String) -> Failure = match (self.endpoint, self.status, &*self.code) {
            (_, 408 | 429, _) | (_, _, "temporarily_unavailable" | "server_error") => {
                Failure::Unavailable
            }
            // Auth0 reports a wrong secret as `access_denied`.
            ("token", 401, "access_denied" | "") => Failure::Misconfigured,
            ("token", _, code) if is_about_the_client(code) => Failure::Misconfigured,
            // Dex refuses a removed user with a 500. Gateways send other words in `error`.
            ("token", _, "invalid_grant" | "invalid_request" | "access_denied")
            | ("token", 400 | 401 | 403, _) => Failure::Refused,
            (_, 400 | 401 | 403, _) | ("discovery", 404, _) => Failure::Misconfigured,
            _ => Failure::Unavailable,
        };
        kind(self.text)
    }

    /// Reads it as the token endpoint's response to an unknown code.
    pub(super) fn refuses_only_the_code(self) -> Result<(), ProviderError> {
        match (self.status, &*self.code) {
            // Auth0 sends a 403, and older versions of Dex `invalid_request`.
            (400 | 403, "invalid_grant") | (400, "invalid_request") => Ok(()),
            (401, "invalid_client" | "unauthorized_client" | "access_denied") => {
                Err(ProviderError::Rejected(self.text))
            }
            // Keycloak's response to a bad client. Elsewhere it may be about the guessed redirect URI.
            (400, "invalid_client" | "unauthorized_client") => {
                Err(ProviderError::Failed(self.text))
            }
            _ => Err(ProviderError::Unclear(self.text)),
        }
    }
}

/// Whether an OAuth error code applies to every user of the client.
pub(super) fn is_about_the_client(code: &str) -> bool {
    code.ends_with("_client") || code.starts_with("unsupported_") || code == "invalid_scope"
}

/// Reports one filter's problems to the log and to `skein doctor`.
pub(super) struct Problems {
    settings: Arc<Oidc>,
    /// Unconfirmed and confirmed ones, so that a client cannot hide the second kind with the first.
    slots: Mutex<[Slot; 2]>,
}

#[derive(Default)]
struct Slot {
    latest: Option<(LoginProblem, Instant)>,
    warned: Option<Instant>,
}

impl Problems {
    pub(super) fn new(settings: Arc<Oidc>) -> Self {
        Self {
            settings,
            slots: Mutex::default(),
        }
    }

    /// `what` is the log's message.
    pub(super) fn report(&self, what: &str, failure: &Failure) {
        let is_misconfigured = matches!(failure, Failure::Misconfigured(_));
        let (cause, now) = (failure.to_string(), Instant::now());
        let mut slots = self.slots.lock();
        let slot = &mut slots[usize::from(is_misconfigured)];
        if slot.warned.is_none_or(|at| at + WARNING_INTERVAL <= now) {
            slot.warned = Some(now);
            let (issuer, client) = (&self.settings.issuer, &self.settings.client_id);
            tracing::warn!(%issuer, %client, error = %cause, "{what}");
        }
        slot.latest = Some((
            LoginProblem {
                cause,
                is_misconfigured,
            },
            now,
        ));
    }

    /// A login or a refresh has succeeded.
    pub(super) fn clear(&self) {
        for slot in self.slots.lock().iter_mut() {
            slot.latest = None;
        }
    }

    pub(super) fn current(&self) -> Option<LoginProblem> {
        self.slots.lock().iter().rev().find_map(|slot| {
            let (problem, at) = slot.latest.as_ref()?;
            (at.elapsed() < PROBLEM_LIFETIME).then(|| problem.clone())
        })
    }
}
