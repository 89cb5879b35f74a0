//! Who a client says it is.
//!
//! Owns the token: fetched with the password when it is first needed, and anew when the store takes
//! it no longer. Never shows the password, and never signs in at a store that asks nobody.

use std::fmt;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex, PoisonError};

use store_api::errors;
use store_api::etcdserverpb::AuthenticateRequest;
use store_api::etcdserverpb::auth_client::AuthClient;
use store_api::verdict::Proposed;
use tokio::time::{Instant, timeout_at};
use tonic::codegen::http::HeaderValue;
use tonic::{Request, Status};

use crate::channel::{CallChannel, TOKEN_KEY};
use crate::client::timeout_reason;
use crate::endpoint::Endpoint;
use crate::error::{is_retryable_read, reason};

/// A user and the password. Not shown.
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

/// The standing of a client with the store. A clone shares it.
#[derive(Debug, Clone)]
pub(crate) struct Authenticator {
    /// Without, calls come as nobody's.
    credentials: Option<Credentials>,
    state: Arc<Mutex<State>>,
    /// Whether calls have been sent without a token because auth was disabled.
    omitted_token: Arc<AtomicBool>,
}

#[derive(Debug, Clone)]
enum State {
    Unknown,
    /// Auth was off when it was tried.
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

    /// Whether an error says that a newer token could help.
    pub(crate) fn should_refresh(&self, status: &Status) -> bool {
        self.should_refresh_for(status.message())
    }

    /// The same, by the error's text.
    pub(crate) fn should_refresh_for(&self, text: &str) -> bool {
        let known = [errors::invalid_auth_token(), errors::user_empty()];
        let is = |known: &Status| text.ends_with(known.message());
        // Once auth is enabled, a call without a token is judged by the client certificate.
        let as_certificate =
            self.omitted_token.load(Ordering::Relaxed) && is(&errors::permission_denied());
        self.credentials.is_some() && (known.iter().any(is) || as_certificate)
    }

    /// The token for a call; `fresh`: the one there is was not taken. `None`: none is needed.
    ///
    /// # Errors
    /// The answer to the attempt; whatever was to be called is surely not done.
    pub(crate) async fn token(
        &self,
        endpoint: &Endpoint,
        deadline: Instant,
        refresh: bool,
    ) -> Result<Option<HeaderValue>, Status> {
        let Some(credentials) = &self.credentials else {
            return Ok(None);
        };
        let known = self.lock().clone();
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
        // Ahead of the deadline of the call itself, so that it is clear that that was not made.
        let auth_deadline = deadline - remaining / 8;
        let channel = CallChannel::new(endpoint.channel.clone(), auth_deadline, None);
        let mut client = AuthClient::new(channel);
        let response = match timeout_at(auth_deadline, client.authenticate(request)).await {
            Ok(response) => response,
            Err(_elapsed) => Err(Status::unavailable(timeout_reason(remaining))),
        };
        let not_enabled = errors::auth_not_enabled();
        let state = match response {
            Ok(response) => {
                let token = HeaderValue::from_str(&response.into_inner().token);
                State::Token(token.map_err(|_| Status::internal("skein: the token is no text"))?)
            }
            Err(status) if status.message() == not_enabled.message() => {
                self.omitted_token.store(true, Ordering::Relaxed);
                State::AuthDisabled
            }
            Err(status) if is_retryable_read(&status) => {
                return Err(Proposed::No.mark(Status::unavailable(reason(&status))));
            }
            Err(status) => return Err(Proposed::No.mark(status)),
        };
        *self.lock() = state.clone();
        Ok(match state {
            State::Token(token) => Some(token),
            State::AuthDisabled | State::Unknown => None,
        })
    }

    /// A request with the token, for a call through no [`CallChannel`].
    ///
    /// # Errors
    /// As [`Authenticator::token`].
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
            let token = token.map_err(|_| Status::internal("skein: the token is no text"))?;
            request.metadata_mut().insert(TOKEN_KEY, token);
        }
        Ok(request)
    }

    fn lock(&self) -> std::sync::MutexGuard<'_, State> {
        self.state.lock().unwrap_or_else(PoisonError::into_inner)
    }
}
