//! Private keys, signing requests, and the checks on a certificate before nodes serve it.

use std::net::IpAddr;

use base64::prelude::{BASE64_URL_SAFE_NO_PAD, Engine as _};
use instant_acme::CertificateIdentifier;
use rcgen::{CertificateParams, DistinguishedName, KeyPair, PKCS_ECDSA_P256_SHA256};
use serde::{Deserialize, Serialize};
use x509_parser::certificate::X509Certificate;
use x509_parser::extensions::{GeneralName, ParsedExtension};
use x509_parser::time::ASN1Time;

use crate::error::{Error, ErrorKind};

/// An ECDSA P-256 private key.
pub struct CertificateKey(pub(crate) KeyPair);

/// The first and last second in which a certificate is valid.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct Validity {
    /// The first second.
    pub not_before: u64,
    /// The last second.
    pub not_after: u64,
}

/// An issued certificate.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Certificate {
    /// The certificate and its intermediates, in PEM.
    pub chain: String,
    /// The certificate's serial number, in hexadecimal.
    pub serial: String,
    /// The certificate's validity.
    pub validity: Validity,
}

impl CertificateKey {
    /// Generates a key.
    ///
    /// # Errors
    /// The system has no source of randomness.
    pub fn generate() -> Result<Self, Error> {
        let key = KeyPair::generate_for(&PKCS_ECDSA_P256_SHA256);
        key.map(Self).map_err(signing_failed)
    }

    /// Parses the result of [`CertificateKey::to_pem`].
    ///
    /// # Errors
    /// The text is not a private key. The error does not quote it.
    pub fn from_pem(text: &str) -> Result<Self, Error> {
        let key = KeyPair::from_pem(text).map(Self);
        key.map_err(|_| Error::local("a stored private key is malformed"))
    }

    /// The key as PKCS #8, in PEM.
    pub fn to_pem(&self) -> String {
        self.0.serialize_pem()
    }

    /// A certificate signing request for `host`, in DER.
    pub(crate) fn signing_request(&self, host: &str) -> Result<Vec<u8>, Error> {
        let request = parameters_for(host)?.serialize_request(&self.0);
        Ok(request.map_err(signing_failed)?.der().to_vec())
    }
}

impl Certificate {
    /// Checks that `chain` can replace a working certificate: it is well-formed, is for `host` and
    /// `key`, and has not expired.
    pub(crate) fn verify(
        chain: &str,
        host: &str,
        key: &CertificateKey,
        now: u64,
    ) -> Result<Self, Error> {
        let unusable = |cause: &str| {
            let text = format!("the CA returned a certificate that {cause}");
            Error::new(ErrorKind::InvalidOrder, text)
        };
        let blocks = pem::parse_many(chain).unwrap_or_default();
        let parsed: Option<Vec<_>> = blocks.iter().map(parse).collect();
        let leaf = parsed.as_ref().and_then(|chain| chain.first());
        // Another download may be intact.
        let leaf = leaf.ok_or_else(|| Error::new(ErrorKind::Rejected, unusable("is malformed")))?;
        if *leaf.public_key().subject_public_key.data != *key.0.public_key_raw() {
            return Err(unusable("is for another key"));
        }
        if !names(leaf, host) {
            return Err(unusable("is for another host"));
        }
        let seconds = |time: ASN1Time| u64::try_from(time.timestamp()).unwrap_or(0);
        let validity = Validity {
            not_before: seconds(leaf.validity().not_before),
            not_after: seconds(leaf.validity().not_after),
        };
        if validity.not_after <= now.max(validity.not_before) {
            return Err(unusable("has expired; check this node's clock"));
        }
        let format = pem::EncodeConfig::new().set_line_ending(pem::LineEnding::LF);
        let chain = blocks
            .iter()
            .map(|it| pem::encode_config(it, format))
            .collect();
        Ok(Self {
            chain,
            serial: format!("{:x}", leaf.serial),
            validity,
        })
    }
}

/// How RFC 9773, 4.1 identifies the first certificate of `chain`, if that names its issuer's key.
pub(crate) fn identifier(chain: &str) -> Option<CertificateIdentifier<'static>> {
    let block = pem::parse(chain).ok()?;
    let leaf = parse(&block)?;
    let key = leaf
        .extensions()
        .iter()
        .find_map(|it| match it.parsed_extension() {
            ParsedExtension::AuthorityKeyIdentifier(authority) => authority.key_identifier.as_ref(),
            _ => None,
        })?;
    Some(CertificateIdentifier {
        authority_key_identifier: BASE64_URL_SAFE_NO_PAD.encode(key.0).into(),
        serial: BASE64_URL_SAFE_NO_PAD.encode(leaf.raw_serial()).into(),
    })
}

fn parse(block: &pem::Pem) -> Option<X509Certificate<'_>> {
    let (_, certificate) = x509_parser::parse_x509_certificate(block.contents()).ok()?;
    (block.tag() == "CERTIFICATE").then_some(certificate)
}

fn names(certificate: &X509Certificate<'_>, host: &str) -> bool {
    let Ok(Some(names)) = certificate.subject_alternative_name() else {
        return false;
    };
    let address = host.parse::<IpAddr>().ok();
    let mut names = names.value.general_names.iter();
    names.any(|name| match (name, address) {
        (GeneralName::DNSName(name), None) => name.eq_ignore_ascii_case(host),
        (GeneralName::IPAddress(bytes), Some(IpAddr::V4(ip))) => **bytes == ip.octets(),
        (GeneralName::IPAddress(bytes), Some(IpAddr::V6(ip))) => **bytes == ip.octets(),
        _ => false,
    })
}

/// Parameters with `host` as the only name. The subject is empty: a Common Name has at most 64
/// characters, and clients ignore it.
pub(crate) fn parameters_for(host: &str) -> Result<CertificateParams, Error> {
    let mut parameters = CertificateParams::new([host.to_owned()]).map_err(signing_failed)?;
    parameters.distinguished_name = DistinguishedName::new();
    Ok(parameters)
}

pub(crate) fn signing_failed(error: rcgen::Error) -> Error {
    Error::local(format!("failed to create a key or certificate: {error}"))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::InternalRoot;

    #[test]
    fn a_generated_key_can_be_that_of_an_account() {
        let key = CertificateKey::generate().unwrap().0.serialize_der();
        assert!(instant_acme::Key::from_pkcs8_der(key.into()).is_ok());
    }

    #[test]
    fn rejects_a_certificate_that_would_break_the_host() {
        const NOW: u64 = 1_800_000_000;
        let generate = || CertificateKey::generate().unwrap();
        let (root_key, key) = (generate(), generate());
        let root = InternalRoot::generate(&root_key, NOW).unwrap();
        let good = root.issue(&root_key, "a.test", &key, NOW).unwrap();
        let error = |chain: &str, host, key, now| {
            let result = Certificate::verify(chain, host, key, now);
            result.unwrap_err().to_string()
        };
        assert!(error(&good.chain, "b.test", &key, NOW).contains("another host"));
        assert!(error(&good.chain, "a.test", &root_key, NOW).contains("another key"));
        let later = good.validity.not_after;
        assert!(error(&good.chain, "a.test", &key, later).contains("expired"));
        for chain in [String::new(), good.chain + &key.to_pem()] {
            assert!(error(&chain, "a.test", &key, NOW).contains("malformed"));
        }
    }
}
