//! A certificate of the built-in CA, and when to renew it.

use std::fmt;
use std::str::FromStr;
use std::sync::Arc;

use tls::service::Holder;
use x509_parser::extensions::GeneralName;
use x509_parser::time::ASN1Time;

use crate::id::{SpiffeId, serde_as_text};
use crate::key::{Fingerprint, PublicKey};

/// How long before its issue a certificate becomes valid, which allows for clock skew.
pub const BACKDATE_SECONDS: u64 = 5 * 60;

/// Text that is not a PEM certificate for an ECDSA P-256 key.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
#[error("not a PEM certificate for an ECDSA P-256 key")]
pub struct InvalidCertificate;

/// A parsed, but not verified, certificate. Its text form is PEM, and clones are cheap.
#[derive(Clone, PartialEq, Eq)]
pub struct Certificate(Arc<Parsed>);

#[derive(PartialEq, Eq)]
struct Parsed {
    pem: String,
    public_key: PublicKey,
    fingerprint: Fingerprint,
    uri: Option<String>,
    spiffe_id: Option<SpiffeId>,
    holder: Option<Holder>,
    not_before: u64,
    not_after: u64,
    signed_bytes: Vec<u8>,
    signature: Vec<u8>,
}

impl Certificate {
    pub(crate) fn from_der(der: &[u8]) -> Result<Self, InvalidCertificate> {
        let Ok(([], parsed)) = x509_parser::parse_x509_certificate(der) else {
            return Err(InvalidCertificate);
        };
        let public_key =
            PublicKey::from_der(parsed.public_key().raw).map_err(|_| InvalidCertificate)?;
        let names = parsed.subject_alternative_name().ok().flatten();
        let uri = names.and_then(|names| {
            names
                .value
                .general_names
                .iter()
                .find_map(|name| match name {
                    GeneralName::URI(uri) => Some((*uri).to_owned()),
                    _ => None,
                })
        });
        let seconds = |time: ASN1Time| u64::try_from(time.timestamp()).unwrap_or(0);
        let format = pem::EncodeConfig::new().set_line_ending(pem::LineEnding::LF);
        Ok(Self(Arc::new(Parsed {
            pem: pem::encode_config(&pem::Pem::new("CERTIFICATE", der), format),
            fingerprint: public_key.fingerprint(),
            public_key,
            spiffe_id: uri.as_ref().and_then(|uri| uri.parse().ok()),
            uri,
            holder: Holder::of(der),
            not_before: seconds(parsed.validity().not_before),
            not_after: seconds(parsed.validity().not_after),
            signed_bytes: parsed.tbs_certificate.as_ref().to_vec(),
            signature: parsed.signature_value.data.to_vec(),
        })))
    }

    /// The certificate as one PEM block.
    pub fn pem(&self) -> &str {
        &self.0.pem
    }

    /// The certified key.
    pub fn public_key(&self) -> &PublicKey {
        &self.0.public_key
    }

    /// The fingerprint of the certified key.
    pub fn fingerprint(&self) -> Fingerprint {
        self.0.fingerprint
    }

    /// The identity that it names. A root has none, and neither has a service.
    pub fn spiffe_id(&self) -> Option<&SpiffeId> {
        self.0.spiffe_id.as_ref()
    }

    pub(crate) fn uri(&self) -> Option<&str> {
        self.0.uri.as_deref()
    }

    /// The node that a service's certificate was issued to.
    pub fn holder(&self) -> Option<&Holder> {
        self.0.holder.as_ref()
    }

    /// The first second of its validity.
    pub fn not_before(&self) -> u64 {
        self.0.not_before
    }

    /// When it was signed.
    pub fn issued_at(&self) -> u64 {
        self.not_before() + BACKDATE_SECONDS
    }

    /// The last second of its validity.
    pub fn not_after(&self) -> u64 {
        self.0.not_after
    }

    /// Whether `now` is within its validity.
    pub fn is_valid_at(&self, now: u64) -> bool {
        (self.not_before()..=self.not_after()).contains(&now)
    }

    /// Whether the key of `issuer` signed it.
    pub fn is_signed_by(&self, issuer: &Self) -> bool {
        let key = issuer.public_key();
        key.verifies_message(&self.0.signed_bytes, &self.0.signature)
    }

    /// When to replace it: after 45 to 55 % of its lifetime.
    pub fn renew_at(&self) -> u64 {
        let issued = self.issued_at();
        let lifetime = self.not_after().saturating_sub(issued);
        // The signature is random, so certificates that were issued together are renewed apart.
        let jitter = u64::from(self.0.signature.last().copied().unwrap_or(0));
        issued + lifetime * (450 + jitter * 100 / 255) / 1000
    }

    /// Whether it is due for renewal, or not yet valid because a clock was corrected.
    pub fn needs_renewal(&self, now: u64) -> bool {
        !(self.not_before()..self.renew_at()).contains(&now)
    }
}

impl fmt::Display for Certificate {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(self.pem())
    }
}

impl fmt::Debug for Certificate {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(
            f,
            "Certificate({}, until {})",
            self.fingerprint(),
            self.not_after()
        )
    }
}

impl FromStr for Certificate {
    type Err = InvalidCertificate;

    fn from_str(text: &str) -> Result<Self, InvalidCertificate> {
        Self::from_der(pem::parse(text).map_err(|_| InvalidCertificate)?.contents())
    }
}

serde_as_text!(Certificate);
