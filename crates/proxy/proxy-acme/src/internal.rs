//! The root of `tls: internal`.
//!
//! It is separate from the CA of the mesh's identities, so that trusting it in a browser trusts no
//! node, and so that it can stay the same while that CA rotates.

use rcgen::{
    BasicConstraints, CertificateParams, DistinguishedName, DnType, ExtendedKeyUsagePurpose, IsCa,
    Issuer, KeyUsagePurpose,
};
use serde::{Deserialize, Serialize};
use sha2::{Digest as _, Sha256};
use time::OffsetDateTime;

use crate::certificate::{Certificate, CertificateKey, parameters_for, signing_failed};
use crate::error::Error;

const DAY: u64 = 24 * 3600;
const ROOT_LIFETIME: u64 = 20 * 365 * DAY;
/// With renewal after two thirds, the proxy outlasts a store outage of at least a week.
const LEAF_LIFETIME: u64 = 30 * DAY;
/// For clients whose clocks are behind.
const BACKDATE: u64 = 3600;

/// The public part of the root.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct InternalRoot {
    /// The Common Name, which differs for every root.
    pub name: String,
    /// The self-signed certificate, in PEM.
    pub certificate: String,
    /// The last second in which it is valid.
    pub not_after: u64,
}

impl InternalRoot {
    /// Creates a root with `key`.
    ///
    /// # Errors
    /// Signing fails.
    pub fn generate(key: &CertificateKey, now: u64) -> Result<Self, Error> {
        let digest = data_encoding::HEXLOWER.encode(&Sha256::digest(key.0.public_key_raw()));
        let name = format!("Skein internal root {}", &digest[..16]);
        let mut parameters = root_parameters(&name);
        set_validity(&mut parameters, now, ROOT_LIFETIME)?;
        let certificate = parameters.self_signed(&key.0).map_err(signing_failed)?;
        Ok(Self {
            name,
            certificate: certificate.pem(),
            not_after: now + ROOT_LIFETIME,
        })
    }

    /// The first second in which it is valid.
    pub fn not_before(&self) -> u64 {
        self.not_after.saturating_sub(ROOT_LIFETIME + BACKDATE)
    }

    /// Whether a certificate that is issued at `now` would outlive the root.
    pub fn is_expiring(&self, now: u64) -> bool {
        self.not_after < now + LEAF_LIFETIME
    }

    /// Issues a server certificate for a DNS name, wildcard or IP address.
    ///
    /// # Errors
    /// `host` cannot be named in a certificate.
    pub fn issue(
        &self,
        root_key: &CertificateKey,
        host: &str,
        key: &CertificateKey,
        now: u64,
    ) -> Result<Certificate, Error> {
        let mut parameters = parameters_for(host)?;
        set_validity(&mut parameters, now, LEAF_LIFETIME)?;
        parameters.is_ca = IsCa::ExplicitNoCa;
        parameters.key_usages = vec![KeyUsagePurpose::DigitalSignature];
        parameters.extended_key_usages = vec![ExtendedKeyUsagePurpose::ServerAuth];
        parameters.use_authority_key_identifier_extension = true;
        let issuer = Issuer::new(root_parameters(&self.name), &root_key.0);
        let signed = parameters.signed_by(&key.0, &issuer);
        Certificate::verify(&signed.map_err(signing_failed)?.pem(), host, key, now)
    }
}

fn root_parameters(name: &str) -> CertificateParams {
    let mut parameters = CertificateParams::default();
    parameters.distinguished_name = DistinguishedName::new();
    parameters.distinguished_name.push(DnType::CommonName, name);
    parameters.is_ca = IsCa::Ca(BasicConstraints::Constrained(0));
    parameters.key_usages = vec![KeyUsagePurpose::KeyCertSign, KeyUsagePurpose::CrlSign];
    parameters
}

fn set_validity(parameters: &mut CertificateParams, now: u64, lifetime: u64) -> Result<(), Error> {
    let date = |seconds: u64| {
        OffsetDateTime::from_unix_timestamp(seconds.cast_signed())
            .map_err(|_| Error::local("this node's clock is out of range"))
    };
    parameters.not_before = date(now.saturating_sub(BACKDATE))?;
    parameters.not_after = date(now + lifetime)?;
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn issues_for_names_wildcards_and_addresses_until_the_root_expires() {
        const NOW: u64 = 1_800_000_000;
        let root_key = CertificateKey::generate().unwrap();
        let root = InternalRoot::generate(&root_key, NOW).unwrap();
        let root_key = CertificateKey::from_pem(&root_key.to_pem()).unwrap();
        for host in ["a.test", "*.a.test", "127.0.0.1", "::1"] {
            let key = CertificateKey::generate().unwrap();
            let certificate = root.issue(&root_key, host, &key, NOW).unwrap();
            assert_eq!(certificate.validity.not_before, NOW - BACKDATE);
            assert_eq!(certificate.validity.not_after, NOW + LEAF_LIFETIME);
        }
        assert_eq!(root.not_before(), NOW - BACKDATE);
        assert!(!root.is_expiring(root.not_after - LEAF_LIFETIME));
        assert!(root.is_expiring(root.not_after - DAY));
    }
}
