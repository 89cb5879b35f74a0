//! The certificate and key that a node holds for one service.

use tls::service::ServiceId;

use crate::certificate::Certificate;
use crate::key::{Fingerprint, KeyPair};
use crate::trust::Trust;

/// Why a certificate cannot be used for a service.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
pub enum UnusableCertificate {
    /// It names no service of this mesh, or certifies another key.
    #[error("the new certificate is for another identity")]
    WrongIdentity,
    /// The issuer and this node are at different stages of a rotation.
    #[error("the new certificate is from a root that this node does not trust")]
    UntrustedRoot,
}

/// A service's certificate with its key. Each renewal has a new key.
#[derive(Debug, Clone)]
pub struct ServiceCredentials {
    id: ServiceId,
    certificate: Certificate,
    key: KeyPair,
    root: Fingerprint,
}

impl ServiceCredentials {
    /// Checks that `certificate` is a service's, for `key`, and from a trusted root.
    pub fn new(
        certificate: Certificate,
        key: KeyPair,
        trust: &Trust,
    ) -> Result<Self, UnusableCertificate> {
        let id = certificate.uri();
        let id = id.and_then(|uri| ServiceId::from_uri(uri, trust.trust_domain.as_str()));
        let id = id.filter(|_| *certificate.public_key() == key.public_key());
        let root = trust.roots().find(|root| certificate.is_signed_by(root));
        Ok(Self {
            id: id.ok_or(UnusableCertificate::WrongIdentity)?,
            root: root
                .ok_or(UnusableCertificate::UntrustedRoot)?
                .fingerprint(),
            certificate,
            key,
        })
    }

    /// Reads a sequence of what [`to_pem`](Self::to_pem) writes, and skips what is unusable.
    pub(crate) fn parse_all(text: &[u8], trust: &Trust) -> Vec<Self> {
        let blocks = pem::parse_many(text).unwrap_or_default();
        let parse = |pair: &[pem::Pem]| {
            let certificate = Certificate::from_der(pair[0].contents()).ok()?;
            let key = KeyPair::from_pem(&pem::encode(&pair[1])).ok()?;
            Self::new(certificate, key, trust).ok()
        };
        blocks.windows(2).filter_map(parse).collect()
    }

    /// The certificate, followed by the key.
    pub(crate) fn to_pem(&self) -> String {
        format!("{}{}", self.certificate.pem(), self.key.to_pem())
    }

    /// The service.
    pub fn id(&self) -> &ServiceId {
        &self.id
    }

    /// The certificate.
    pub fn certificate(&self) -> &Certificate {
        &self.certificate
    }

    /// The private key.
    pub fn key(&self) -> &KeyPair {
        &self.key
    }

    /// Whether its root is still trusted.
    pub fn is_trusted(&self, trust: &Trust) -> bool {
        trust.roots().any(|root| root.fingerprint() == self.root)
    }

    /// Whether it is due for renewal, or its root is being retired.
    pub fn needs_renewal(&self, trust: &Trust, now: u64) -> bool {
        let mut roots = trust.current_roots();
        self.certificate.needs_renewal(now) || !roots.any(|root| root.fingerprint() == self.root)
    }
}

#[cfg(test)]
mod tests {
    use tls::service::Holder;

    use super::*;
    use crate::ca::ServiceSubject;
    use crate::directory::CredentialsDir;
    use crate::id::Role;
    use crate::testing::{NOW, TestCa};

    fn issue(ca: &TestCa, id: &ServiceId) -> ServiceCredentials {
        let key = KeyPair::generate();
        let subject = ServiceSubject {
            id,
            holder: &Holder {
                name: "m1".to_owned(),
                ..Holder::default()
            },
            public_key: &key.public_key(),
        };
        let certificate = ca.record.issue_to_service(&ca.keys, subject, NOW).unwrap();
        ServiceCredentials::new(certificate, key, &ca.trust()).unwrap()
    }

    #[test]
    fn services_and_nodes_cannot_use_each_others_certificates() {
        let ca = TestCa::new();
        let service = issue(&ca, &ServiceId::service("shop", "api"));
        assert_eq!(
            service.certificate.uri(),
            Some("spiffe://test.skein/ns/shop/service/api")
        );
        assert_eq!(service.certificate.holder().unwrap().name, "m1");
        assert_eq!(service.certificate.spiffe_id(), None);

        let node = ca.enroll(1, Role::Agent);
        for certificate in [node.certificate, service.certificate] {
            let error = ServiceCredentials::new(certificate, node.key.clone(), &ca.trust());
            assert_eq!(error.unwrap_err(), UnusableCertificate::WrongIdentity);
        }
    }

    #[test]
    fn a_rotation_makes_it_due_before_its_root_is_dropped() {
        let mut ca = TestCa::new();
        let service = issue(&ca, &ServiceId::Edge);
        assert!(!service.needs_renewal(&ca.trust(), NOW + 10 * 3600));
        assert!(service.needs_renewal(&ca.trust(), NOW + 14 * 3600));
        let stages = [(); 3].map(|()| {
            ca.advance(NOW);
            (
                service.needs_renewal(&ca.trust(), NOW),
                service.is_trusted(&ca.trust()),
            )
        });
        assert_eq!(stages, [(false, true), (true, true), (true, false)]);
    }

    #[test]
    fn saved_credentials_are_loaded_unless_damaged_or_untrusted() {
        let data_dir = tempfile::tempdir().unwrap();
        let directory = CredentialsDir::of_node(data_dir.path());
        let ca = TestCa::new();
        let loaded = || {
            let services = directory.load_services(&ca.trust()).unwrap();
            services
                .iter()
                .map(|it| it.id.to_string())
                .collect::<Vec<_>>()
        };
        assert!(loaded().is_empty());
        let services = [
            issue(&ca, &ServiceId::Edge),
            issue(&TestCa::new(), &ServiceId::service("default", "web")),
            issue(&ca, &ServiceId::service("default", "api")),
        ];
        directory.save_services(&services).unwrap();
        assert_eq!(loaded(), ["edge", "api"]);
        std::fs::write(directory.path().join("services.pem"), b"\xff-----BEGIN").unwrap();
        assert!(loaded().is_empty());
    }
}
