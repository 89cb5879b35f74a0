//! Unseals the private keys that an authenticated client's listeners and clusters use.

use node_proxy::acme::local::LocalCertificates;
use node_trust::secrets::data_keys::DataKeys;
use proxy_config::PrivateKey;
use proxy_config::compiled::{CertificateId, ResourceName};
use proxy_secrets::PrivateKeys;
use xds_resources::{Credentials, KeyPair};

/// This node's data keys and managed certificates.
pub struct NodeCredentials {
    pub keys: DataKeys,
    pub certificates: LocalCertificates,
}

impl Credentials for NodeCredentials {
    fn private_key(&self, secret: &ResourceName, key: &PrivateKey) -> Option<String> {
        let pem = PrivateKeys::open(&self.keys, secret, key).ok()?;
        Some(pem.to_string())
    }

    fn managed_certificate(&self, id: &CertificateId) -> Option<KeyPair> {
        let (certificate_chain, key) = self.certificates.open(id)?;
        Some(KeyPair {
            certificate_chain,
            private_key: key.to_string(),
        })
    }
}
