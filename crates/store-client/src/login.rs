//! Creates a client from a login that `skein login` has stored.

use std::time::Duration;

use mesh_identity::client::Error as RenewalError;

use crate::client::{Client, ClientOptions};
use crate::identity::{ContextName, Contexts, Identity, IdentityError};

/// Which login a client uses, and how. Start from `LoginOptions::default()`.
#[derive(Debug, Clone)]
#[non_exhaustive]
pub struct LoginOptions {
    /// The context. The default is `SKEIN_CONTEXT`, or else the current context.
    pub context: Option<String>,
    /// Endpoints to use instead of the login's servers.
    pub endpoints: Vec<String>,
    /// The total time for one call, across all endpoints.
    pub deadline: Duration,
    /// The connect timeout for each endpoint.
    pub connect_timeout: Duration,
}

impl Default for LoginOptions {
    fn default() -> Self {
        let defaults = ClientOptions::default();
        Self {
            context: None,
            endpoints: Vec::new(),
            deadline: defaults.deadline,
            connect_timeout: defaults.connect_timeout,
        }
    }
}

/// A login cannot be used. Each variant holds the complete message.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum LoginError {
    /// No context is selected, or the selected one does not exist.
    #[error("{0}")]
    NotFound(String),
    /// The mesh has revoked the login.
    #[error("{0}")]
    Revoked(String),
    /// The certificate has expired, and no server responded. A retry may succeed.
    #[error("{0}")]
    Unavailable(String),
    /// A name, an endpoint, a file or the clock needs to be corrected.
    #[error("{0}")]
    Invalid(String),
}

impl Client {
    /// Creates a client from the login that `SKEIN_CONTEXT` names, or else from the current context.
    ///
    /// A task renews the certificate and follows CA rotations and the mesh's servers, until the
    /// client, its clones and its watchers are dropped.
    ///
    /// # Errors
    /// [`LoginError`]. Unreachable servers are an error only if the certificate has expired.
    pub async fn from_login() -> Result<Self, LoginError> {
        Self::from_login_with(LoginOptions::default()).await
    }

    /// Like [`Client::from_login`], with another context, other endpoints or other timeouts.
    ///
    /// # Errors
    /// [`LoginError`].
    pub async fn from_login_with(login: LoginOptions) -> Result<Self, LoginError> {
        let contexts = Contexts::locate().map_err(classify)?;
        let name = select(&contexts, login.context.as_deref())?;
        let dir = contexts.existing(&name).map_err(classify)?;
        let identity =
            Identity::load(dir, Some(name), login.endpoints, login.deadline).map_err(classify)?;
        identity.refresh().await.map_err(classify)?;
        let options = ClientOptions {
            deadline: login.deadline,
            connect_timeout: login.connect_timeout,
            tls: Some(identity.dialer()),
            credentials: None,
        };
        let client = Self::new(identity.endpoints(), options)
            .map_err(|error| LoginError::Invalid(error.to_string()))?;
        Ok(client.follow_identity(identity.into()))
    }
}

fn select(contexts: &Contexts, name: Option<&str>) -> Result<ContextName, LoginError> {
    if let Some(name) = name {
        let invalid = |error| LoginError::Invalid(format!("invalid context {name:?}: {error}"));
        return name.parse().map_err(invalid);
    }
    contexts.selected().map_err(classify)?.ok_or_else(|| {
        let message = "no login is selected; run `skein login TOKEN`, or set SKEIN_CONTEXT";
        LoginError::NotFound(message.to_owned())
    })
}

/// Not a `From` impl, which would put internal types into the public API.
fn classify(error: IdentityError) -> LoginError {
    let message = error.to_string();
    match error {
        IdentityError::NoHome | IdentityError::NoContext(_) | IdentityError::NoCredentials(_) => {
            LoginError::NotFound(message)
        }
        IdentityError::Revoked(_) => LoginError::Revoked(message),
        IdentityError::Renewal(RenewalError::Unreachable(_)) => LoginError::Unavailable(message),
        _ => LoginError::Invalid(message),
    }
}
