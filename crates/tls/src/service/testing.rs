//! A CA for the tests of crates that use service certificates.

use std::sync::Arc;
use std::time::Duration;

use rcgen::{
    BasicConstraints, CertificateParams, DnType, IsCa, Issuer, KeyPair, SanType, date_time_ymd,
};

use crate::clock::now;
use crate::service::certificates::ServiceCertificates;
use crate::service::holder::Holder;
use crate::service::id::ServiceId;
use crate::service::trust::{PeerCheck, ServiceTrust};

/// The trust domain of every [`TestCa`].
pub const TRUST_DOMAIN: &str = "test.skein";

const VALID: &str = "the parameters are valid";

/// A root that issues whatever a test asks for.
pub struct TestCa {
    issuer: Issuer<'static, KeyPair>,
    pem: String,
}

impl TestCa {
    /// Creates a root.
    pub fn generate() -> Self {
        let mut parameters = CertificateParams::default();
        parameters.distinguished_name.push(DnType::CommonName, "CA");
        parameters.is_ca = IsCa::Ca(BasicConstraints::Unconstrained);
        let key = KeyPair::generate_for(&rcgen::PKCS_ECDSA_P256_SHA256).expect(VALID);
        Self {
            pem: parameters.self_signed(&key).expect(VALID).pem(),
            issuer: Issuer::new(parameters, key),
        }
    }

    /// The certificates of a node that holds `ids` for a day, and accepts every peer of this CA.
    pub fn node(&self, name: &str, ids: &[ServiceId]) -> ServiceCertificates {
        let certificates = ServiceCertificates::default();
        certificates.set_trust(self.trust(Arc::new(|_| Ok(()))));
        for id in ids {
            self.issue(&certificates, name, id, 24 * 3600);
        }
        certificates
    }

    /// Trusts this root, and the peers that pass `check`.
    pub fn trust(&self, check: PeerCheck) -> ServiceTrust {
        ServiceTrust::new(TRUST_DOMAIN, &self.pem, &self.pem, check).expect(VALID)
    }

    /// Adds or replaces a certificate for `id` on `node`, which expires in `ttl_seconds`.
    pub fn issue(&self, to: &ServiceCertificates, node: &str, id: &ServiceId, ttl_seconds: i64) {
        let holder = Holder {
            name: node.to_owned(),
            ..Holder::default()
        };
        let not_after = now().saturating_add_signed(ttl_seconds);
        let (certificate, key) = self.sign(&id.uri(TRUST_DOMAIN), &holder, not_after);
        to.insert(id.clone(), &certificate.pem(), &key.serialize_pem())
            .expect(VALID);
    }

    pub(crate) fn sign(
        &self,
        uri: &str,
        holder: &Holder,
        not_after: u64,
    ) -> (rcgen::Certificate, KeyPair) {
        let mut parameters = CertificateParams::default();
        parameters.distinguished_name = holder.subject();
        parameters.subject_alt_names = vec![SanType::URI(uri.try_into().expect(VALID))];
        parameters.not_after = date_time_ymd(1970, 1, 1) + Duration::from_secs(not_after);
        let key = KeyPair::generate_for(&rcgen::PKCS_ECDSA_P256_SHA256).expect(VALID);
        (parameters.signed_by(&key, &self.issuer).expect(VALID), key)
    }
}
