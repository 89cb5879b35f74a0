//! Unseals the private keys that an authenticated client's listeners and clusters use.

use node_proxy::acme::CopyFilter;
use node_proxy::acme::local::LocalCertificates;
use node_trust::secrets::data_keys::DataKeys;
use proxy_config::compiled::{CertificateId, ResourceName};
use proxy_config::{Compiled, PrivateKey};
use proxy_secrets::PrivateKeys;
use xds_resources::{Credentials, KeyPair};

/// This node's data keys and managed certificates.
pub struct NodeCredentials {
    pub keys: DataKeys,
    pub certificates: LocalCertificates,
}

/// Those that one class of clients may receive.
pub(crate) struct ClientCredentials<'a> {
    node: &'a NodeCredentials,
    copies: CopyFilter<'a>,
}

impl NodeCredentials {
    pub(crate) fn for_client<'a>(&'a self, client: &'a Compiled) -> ClientCredentials<'a> {
        ClientCredentials {
            node: self,
            copies: CopyFilter::new(client),
        }
    }
}

impl Credentials for ClientCredentials<'_> {
    fn private_key(&self, secret: &ResourceName, key: &PrivateKey) -> Option<String> {
        let pem = PrivateKeys::open(&self.node.keys, secret, key).ok()?;
        Some(pem.to_string())
    }

    fn managed_certificate(&self, id: &CertificateId) -> Option<KeyPair> {
        let (certificate_chain, key) = self.node.certificates.open(id, &self.copies)?;
        Some(KeyPair {
            certificate_chain,
            private_key: key.to_string(),
        })
    }
}
