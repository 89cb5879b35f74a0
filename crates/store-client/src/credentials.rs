//! Password authentication.
//!
//! The token is fetched on first use and refreshed when the store rejects it. If the store has auth
//! disabled, calls are sent without a token. The password is never logged.

use std::fmt;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use parking_lot::Mutex;
use store_api::errors;
use store_api::etcdserverpb::AuthenticateRequest;
use store_api::etcdserverpb::auth_client::AuthClient;
use store_api::verdict::Proposed;
use tokio::time::{Instant, timeout_at};
use tonic::codegen::http::HeaderValue;
use tonic::{Request, Status};

use crate::channel::{CallChannel, TOKEN_KEY};
use crate::endpoint::Endpoint;
use crate::error::{is_retryable_read, reason, timeout_reason};

/// A user name and password. `Debug` omits the password.
#[derive(Clone, PartialEq, Eq)]
pub struct Credentials {
    /// The user's name.
    pub user: String,
    /// The password.
    pub password: String,
}

impl fmt::Debug for Credentials {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Credentials")
            .field("user", &self.user)
            .finish_non_exhaustive()
    }
}

/// Fetches and caches the auth token. Clones share it.
#[derive(Debug, Clone)]
pub(crate) struct Authenticator {
    /// Without credentials, calls are sent without a token.
    credentials: Option<Credentials>,
    state: Arc<Mutex<State>>,
    /// Whether calls have been sent without a token because auth was disabled.
    omitted_token: Arc<AtomicBool>,
}

#[derive(Debug, Clone)]
enum State {
    Unknown,
    /// Auth was disabled at the last attempt to authenticate.
    AuthDisabled,
    Token(HeaderValue),
}

impl Authenticator {
    pub(crate) fn new(credentials: Option<Credentials>) -> Self {
        let state = Arc::new(Mutex::new(State::Unknown));
        Self {
            credentials,
            state,
            omitted_token: Arc::default(),
        }
    }

    /// Whether a new token could fix this error.
    pub(crate) fn should_refresh(&self, status: &Status) -> bool {
        self.should_refresh_for(status.message())
    }

    /// Like [`Self::should_refresh`], for an error message.
    pub(crate) fn should_refresh_for(&self, text: &str) -> bool {
        let is = |known: fn() -> Status| errors::ends_with(text, known);
        // Once auth is enabled, a call without a token is authorized by the client certificate.
        let as_certificate =
            self.omitted_token.load(Ordering::Relaxed) && is(errors::permission_denied);
        self.credentials.is_some()
            && (is(errors::invalid_auth_token) || is(errors::user_empty) || as_certificate)
    }

    /// Whether [`Self::token`] would call the store.
    pub(crate) fn must_log_in(&self, refresh: bool) -> bool {
        self.credentials.is_some() && (refresh || matches!(*self.state.lock(), State::Unknown))
    }

    /// The token for a call, or `None` if it needs none. `refresh` discards the cached token.
    ///
    /// # Errors
    /// The error of the `Authenticate` call, marked as not proposed.
    pub(crate) async fn token(
        &self,
        endpoint: &Endpoint,
        deadline: Instant,
        refresh: bool,
    ) -> Result<Option<HeaderValue>, Status> {
        let Some(credentials) = &self.credentials else {
            return Ok(None);
        };
        let known = self.state.lock().clone();
        match known {
            State::Token(token) if !refresh => return Ok(Some(token)),
            State::AuthDisabled if !refresh => return Ok(None),
            _ => {}
        }
        let request = AuthenticateRequest {
            name: credentials.user.clone(),
            password: credentials.password.clone(),
        };
        let remaining = deadline.saturating_duration_since(Instant::now());
        // Time out before the call's own deadline, so that the call is known not to have been sent.
        let auth_deadline = deadline - remaining / 8;
        let channel = CallChannel::new(endpoint.channel(), auth_deadline, None);
        let mut client = AuthClient::new(channel);
        let response = match timeout_at(auth_deadline, client.authenticate(request)).await {
            Ok(response) => response,
            Err(_elapsed) => Err(Status::unavailable(timeout_reason(remaining))),
        };
        let state = match response {
            Ok(response) => {
                let token = HeaderValue::from_str(&response.into_inner().token);
                State::Token(token.map_err(|_| {
                    Status::internal("skein: the auth token is not a valid header value")
                })?)
            }
            Err(status) if errors::is(status.message(), errors::auth_not_enabled) => {
                self.omitted_token.store(true, Ordering::Relaxed);
                State::AuthDisabled
            }
            Err(status) if is_retryable_read(&status) => {
                return Err(Proposed::No.mark(Status::unavailable(reason(&status))));
            }
            Err(status) => return Err(Proposed::No.mark(status)),
        };
        *self.state.lock() = state.clone();
        Ok(match state {
            State::Token(token) => Some(token),
            State::AuthDisabled | State::Unknown => None,
        })
    }

    /// Builds a request with the token, for a call that does not use a [`CallChannel`].
    ///
    /// # Errors
    /// See [`Authenticator::token`].
    pub(crate) async fn request<T>(
        &self,
        endpoint: &Endpoint,
        deadline: Instant,
        refresh: bool,
        message: T,
    ) -> Result<Request<T>, Status> {
        let mut request = Request::new(message);
        if let Some(token) = self.token(endpoint, deadline, refresh).await? {
            let token = token.as_bytes().try_into();
            let token = token.map_err(|_| {
                Status::internal("skein: the auth token is not a valid header value")
            })?;
            request.metadata_mut().insert(TOKEN_KEY, token);
        }
        Ok(request)
    }
}
