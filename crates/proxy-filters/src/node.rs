//! What a node provides to its filters.

use std::path::PathBuf;
use std::sync::Arc;

use crate::jwks::KeySets;
use crate::password_checks::PasswordChecks;
use crate::shares::ShareExchange;

/// What a node provides to its filters.
#[derive(Debug, Clone)]
pub struct NodeContext {
    /// The node's name.
    pub name: Arc<str>,
    /// The number of worker threads.
    pub workers: usize,
    /// A directory for what filters keep across restarts. It may not exist yet. `None` keeps nothing.
    pub cache_dir: Option<PathBuf>,
    /// The shares of mesh-wide rate limits.
    pub shares: Arc<ShareExchange>,
    /// The key sets that `jwt` filters fetch.
    pub key_sets: Arc<KeySets>,
    /// The limits on the password checks of `basic_auth` filters.
    pub password_checks: Arc<PasswordChecks>,
}

impl Default for NodeContext {
    /// A node with one worker and no peers.
    fn default() -> Self {
        Self {
            name: "skein".into(),
            workers: 1,
            cache_dir: None,
            shares: Arc::default(),
            key_sets: Arc::default(),
            password_checks: Arc::default(),
        }
    }
}
