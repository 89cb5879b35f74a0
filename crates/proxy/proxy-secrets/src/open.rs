//! Access to the private keys and values of Secrets, which reach the proxy sealed.
//!
//! The node implements these traits, so the proxy never sees a data key.

use std::fmt;
use std::sync::Arc;

use proxy_config::compiled::ResourceName;
use proxy_config::secret::SecretValueSource;
use proxy_config::{PrivateKey, ValueError};
use tls::{LoadError, PemSource};

/// Unseals the private keys of Secrets.
pub trait PrivateKeys: fmt::Debug + Send + Sync {
    /// Returns a Secret's private key in PEM format. May block.
    ///
    /// # Errors
    /// The key is sealed, and this node cannot unseal it at the moment.
    fn open(&self, secret: &ResourceName, key: &PrivateKey) -> Result<Arc<str>, LoadError>;
}

/// Decrypts the values of Secrets.
pub trait SecretOpener: fmt::Debug + Send + Sync {
    /// The plain value, unless this node lacks its data key.
    fn open_secret(&self, source: &SecretValueSource) -> Result<Vec<u8>, ValueError>;
}

/// Accepts only keys that are not sealed. The default for a standalone proxy.
#[derive(Debug, Clone, Copy, Default)]
pub struct PlaintextKeys;

impl PrivateKeys for PlaintextKeys {
    fn open(&self, secret: &ResourceName, key: &PrivateKey) -> Result<Arc<str>, LoadError> {
        key.pem().cloned().ok_or_else(|| {
            PemSource::inline("private_key", &format!("Secret/{secret}"), "").error(
                "it is sealed",
                "a standalone proxy needs the key in PEM format",
            )
        })
    }
}
