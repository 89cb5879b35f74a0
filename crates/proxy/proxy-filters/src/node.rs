//! What a node provides to its filters.

use std::fmt::Debug;
use std::net::SocketAddr;
use std::path::PathBuf;
use std::sync::Arc;

use proxy_client::Permits;
use proxy_config::secret::SecretValueSource;
use proxy_secrets::SecretOpener;

use crate::api::factory::StartError;
use crate::jwks::KeySets;
use crate::password_checks::PasswordChecks;
use crate::session_store::Realms;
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
    /// Restricts the URLs that filters call.
    pub dial_policy: Option<Arc<dyn DialPolicy>>,
    /// The sessions of `oidc` filters.
    pub realms: Arc<Realms>,
    /// `None` can use only values that are not sealed.
    pub secrets: Option<Arc<dyn SecretOpener>>,
}

/// Keeps the filters of one namespace from the instances of another.
pub trait DialPolicy: Debug + Send + Sync {
    /// Whether the config of `namespace` may make the node connect to `address`.
    fn permits(&self, namespace: &str, address: SocketAddr) -> bool;
}

impl NodeContext {
    pub(crate) fn open_secret(&self, source: &SecretValueSource) -> Result<Vec<u8>, StartError> {
        let opened = match &self.secrets {
            Some(secrets) => secrets.open_secret(source),
            None => source.open(|_, _| None),
        };
        opened.map_err(|error| StartError(error.to_string()))
    }

    pub(crate) fn permits_of(&self, namespace: &Arc<str>) -> Option<Permits> {
        let (policy, namespace) = (self.dial_policy.clone()?, namespace.clone());
        Some(Arc::new(move |address| policy.permits(&namespace, address)))
    }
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
            dial_policy: None,
            realms: Arc::default(),
            secrets: None,
        }
    }
}
