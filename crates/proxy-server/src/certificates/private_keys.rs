//! The private keys of Secrets, which reach the proxy as the mesh keeps them: sealed.
//!
//! Owns what the proxy asks for. Never knows a data key, and shows no private key.

use std::fmt;
use std::sync::Arc;

use proxy_config::PrivateKey;
use proxy_config::compiled::ResourceName;
use tls::{LoadError, PemSource};

/// Opens the private keys of Secrets.
pub trait PrivateKeys: fmt::Debug + Send + Sync {
    /// That of a Secret, in PEM. May block.
    ///
    /// # Errors
    /// It is sealed, and cannot be opened here now.
    fn open(&self, secret: &ResourceName, key: &PrivateKey) -> Result<Arc<str>, LoadError>;
}

/// Takes those that are not sealed: what a proxy without a mesh has.
#[derive(Debug, Clone, Copy, Default)]
pub struct PlaintextKeys;

impl PrivateKeys for PlaintextKeys {
    fn open(&self, secret: &ResourceName, key: &PrivateKey) -> Result<Arc<str>, LoadError> {
        key.pem().cloned().ok_or_else(|| {
            PemSource::inline("private_key", &format!("Secret/{secret}"), "")
                .error("it is sealed", "give it in PEM to a proxy without a mesh")
        })
    }
}
