//! What a filter finds out about the outside party that it depends on.

/// Why a provider was not shown to work. No text holds a credential.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum ProviderError {
    /// It cannot be used, because of the config or of an outage.
    Failed(String),
    /// It is up, and refuses the configured credentials.
    Rejected(String),
    /// Its response shows neither that the config works nor that it does not.
    Unclear(String),
}

/// The logins that have returned from the provider since a filter got its settings.
#[derive(Debug, Clone, Default)]
pub struct Logins {
    /// Those that created a session.
    pub succeeded: u64,
    /// Those that were refused, other than for the user's own reasons.
    pub failed: u64,
    /// Why the last of those was refused.
    pub last_error: String,
    /// Those that returned with `invalid_scope`. That is in a URL, so any client can claim it.
    pub invalid_scopes: u64,
}

/// Why a filter's logins or refreshes have failed recently, with no success since.
#[derive(Debug, Clone)]
pub struct LoginProblem {
    /// One line with the provider's own words, and without credentials.
    pub cause: String,
    /// Otherwise it is an outage, or only a browser has reported it.
    pub is_misconfigured: bool,
}
