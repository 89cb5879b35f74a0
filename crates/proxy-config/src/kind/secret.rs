//! The kind Secret as written.

pub(crate) mod validate;

use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

use crate::value::{CertificatePem, PrivateKey};

/// A certificate with its private key, or the CAs of others, for listeners and clusters of the same
/// namespace to name.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
pub struct SecretSpec {
    /// The certificate in PEM, then those between it and its CA.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub certificate_chain: Option<CertificatePem>,
    /// Its key in PEM, not encrypted. It is sealed before it is stored, and comes back sealed only; so it
    /// can be applied again under the same name.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub private_key: Option<PrivateKey>,
    /// CAs in PEM, in place of the other two.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub trusted_ca: Option<CertificatePem>,
}

/// What somebody wants of a Secret.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum SecretUse {
    /// A certificate and its key.
    Certificate,
    /// The CAs of others.
    TrustedCa,
}

impl SecretSpec {
    /// Whether that is in it.
    pub(crate) fn serves(&self, wanted: SecretUse) -> bool {
        match wanted {
            SecretUse::Certificate => {
                self.certificate_chain.is_some() && self.private_key.is_some()
            }
            SecretUse::TrustedCa => self.trusted_ca.is_some(),
        }
    }
}
