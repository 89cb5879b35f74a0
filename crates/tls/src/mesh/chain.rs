//! Verifies a mesh certificate against trusted roots, across CA rotations.
//!
//! Each root is cross-signed by its predecessor, and a peer sends that history with its
//! certificate. webpki verifies the leaf against its issuer. The path from the issuer back to a
//! trusted root is found here, because webpki stops after six CAs and needs more of a root than a
//! fingerprint. Dates are left to the caller. Those of the history do not matter: a root is trusted
//! until the verifier drops it.

use std::time::Duration;

use rustls::CertificateError;
use rustls::pki_types::{CertificateDer, SubjectPublicKeyInfoDer, UnixTime};
use webpki::aws_lc_rs::ECDSA_P256_SHA256;
use webpki::{EndEntityCert, KeyUsage, RawPublicKeyEntity};
use x509_parser::certificate::X509Certificate;
use x509_parser::extensions::BasicConstraints;
use x509_parser::oid_registry::OID_X509_EXT_BASIC_CONSTRAINTS;
use x509_parser::prelude::FromDer;

use crate::mesh::peer::{KeyHash, PeerCertificate};
use crate::provider::sha256;
use crate::x509::certificate::parse;
use crate::x509::validity::Validity;

/// The most CA certificates that a peer may send: its roots and their history.
pub(crate) const CA_CERTIFICATES_MAX: usize = 24;
/// The most signatures that are verified on the way from a leaf's issuer to a root.
const SIGNATURES_MAX: usize = 2 * CA_CERTIFICATES_MAX;

/// The roots that one side trusts.
#[derive(Debug)]
pub(crate) struct Roots {
    keys: Vec<KeyHash>,
    /// Empty if only a fingerprint is known. The peer then supplies the key.
    certificates: Vec<CertificateDer<'static>>,
}

impl Roots {
    /// Trusts the keys of these CA certificates. `None` if one is not a CA certificate.
    pub(crate) fn new(certificates: Vec<CertificateDer<'static>>) -> Option<Self> {
        let keys = certificates.iter().map(|der| Some(Ca::parse(der)?.key));
        let keys = keys.collect::<Option<_>>()?;
        Some(Self { keys, certificates })
    }

    /// Trusts the key with this hash.
    pub(crate) fn fingerprint(key: KeyHash) -> Self {
        Self {
            keys: vec![key],
            certificates: Vec::new(),
        }
    }

    /// Whether the key with this hash is trusted.
    pub(crate) fn contains(&self, key: &KeyHash) -> bool {
        self.keys.contains(key)
    }

    /// The subjects of the roots, in DER.
    pub(crate) fn subjects(&self) -> impl Iterator<Item = Vec<u8>> {
        let roots = self.certificates.iter().filter_map(|der| parse(der));
        roots.map(|root| root.subject().as_raw().to_vec())
    }

    /// Verifies everything about `leaf` except its dates.
    pub(crate) fn verify(
        &self,
        leaf: &CertificateDer<'_>,
        sent: &[CertificateDer<'_>],
        usage: KeyUsage,
    ) -> Result<PeerCertificate, CertificateError> {
        if sent.len() > CA_CERTIFICATES_MAX {
            return Err(CertificateError::UnknownIssuer);
        }
        let entity = EndEntityCert::try_from(leaf).map_err(|_| CertificateError::BadEncoding)?;
        let (parsed, validity) = parse(leaf)
            .zip(Validity::of(leaf))
            .ok_or(CertificateError::BadEncoding)?;
        let known = self.certificates.iter().filter_map(|der| Ca::parse(der));
        let cas: Vec<_> = known
            .chain(sent.iter().filter_map(|der| Ca::parse(der)))
            .collect();

        let start = UnixTime::since_unix_epoch(Duration::from_secs(validity.not_before));
        let has_issued = |ca: &&Ca<'_>| {
            let der = CertificateDer::from(ca.der);
            webpki::anchor_from_trusted_cert(&der).is_ok_and(|anchor| {
                let (algorithms, anchors) = ([ECDSA_P256_SHA256], [anchor]);
                let path =
                    entity.verify_for_usage(&algorithms, &anchors, &[], start, usage, None, None);
                path.is_ok()
            })
        };
        let issuer = cas.iter().find(has_issued);
        let root_hash = issuer.and_then(|issuer| self.nearest_root(issuer.key, &cas));
        let root_hash = root_hash.ok_or(CertificateError::UnknownIssuer)?;

        // An X.509-SVID has exactly one URI.
        let mut uris = entity.valid_uri_names();
        match (uris.next(), uris.next()) {
            (Some(uri), None) if uri.starts_with("spiffe://") => Ok(PeerCertificate {
                uri: uri.to_owned(),
                key_hash: key_hash(&parsed),
                root_hash,
                not_before: validity.not_before,
                not_after: validity.not_after,
            }),
            _ => Err(CertificateError::NotValidForName),
        }
    }

    /// Follows the cross-signatures on the key `issuer` back to a trusted key.
    fn nearest_root(&self, issuer: KeyHash, cas: &[Ca<'_>]) -> Option<KeyHash> {
        let mut path = vec![issuer];
        let mut key = issuer;
        let mut signatures = 0..SIGNATURES_MAX;
        while !self.keys.contains(&key) {
            let holders = cas.iter().filter(|holder| holder.key == key);
            let mut signers = holders.flat_map(|holder| {
                let named = cas.iter().filter(move |ca| ca.is_named_by(holder));
                named.map(move |signer| (holder, signer))
            });
            let (_, signer) = signers.find(|(holder, signer)| {
                !path.contains(&signer.key)
                    && signatures.next().is_some()
                    && signer.has_signed(holder)
            })?;
            key = signer.key;
            path.push(key);
        }
        Some(key)
    }
}

/// The cross-certificates that lead from `leaf` to older roots, nearest first, in the order that
/// ordinary TLS clients expect.
pub(crate) fn cross_certificates<'a>(
    leaf: &[u8],
    history: &'a [CertificateDer<'static>],
) -> Vec<&'a CertificateDer<'static>> {
    let Some(mut issuer) = parse(leaf).map(|leaf| leaf.issuer().as_raw().to_vec()) else {
        return Vec::new();
    };
    let is_next = |der: &&CertificateDer<'static>| {
        parse(der).is_some_and(|ca| {
            let is_next = ca.subject().as_raw() == issuer && ca.issuer().as_raw() != issuer;
            if is_next {
                issuer = ca.issuer().as_raw().to_vec();
            }
            is_next
        })
    };
    history.iter().rev().filter(is_next).collect()
}

/// The one of `links` that continues a chain after `last`, for a client that follows only one path.
pub(crate) fn link_after<'a>(
    last: &[u8],
    links: &'a [CertificateDer<'static>],
) -> Option<&'a CertificateDer<'static>> {
    link_of(parse(last)?.issuer().as_raw(), links)
}

/// The one of `links` that certifies the same root as `ca`.
pub(crate) fn link_beside<'a>(
    ca: &[u8],
    links: &'a [CertificateDer<'static>],
) -> Option<&'a CertificateDer<'static>> {
    link_of(parse(ca)?.subject().as_raw(), links)
}

fn link_of<'a>(
    subject: &[u8],
    links: &'a [CertificateDer<'static>],
) -> Option<&'a CertificateDer<'static>> {
    links
        .iter()
        .find(|link| parse(link).is_some_and(|it| it.subject().as_raw() == subject))
}

/// A CA certificate: a root, or a cross-certificate for one.
struct Ca<'a> {
    der: &'a [u8],
    certificate: X509Certificate<'a>,
    key: KeyHash,
}

impl<'a> Ca<'a> {
    /// `None` for a leaf, whose holder must not be able to issue certificates.
    fn parse(der: &'a [u8]) -> Option<Self> {
        let certificate = parse(der)?;
        let constraints = certificate.get_extension_unique(&OID_X509_EXT_BASIC_CONSTRAINTS);
        let (_, constraints) = BasicConstraints::from_der(constraints.ok()??.value).ok()?;
        let key = key_hash(&certificate);
        constraints.ca.then_some(Self {
            der,
            certificate,
            key,
        })
    }

    fn is_named_by(&self, other: &Ca<'_>) -> bool {
        self.certificate.subject().as_raw() == other.certificate.issuer().as_raw()
    }

    fn has_signed(&self, other: &Ca<'_>) -> bool {
        let key = SubjectPublicKeyInfoDer::from(self.certificate.public_key().raw);
        let message = other.certificate.tbs_certificate.as_ref();
        let signature = &other.certificate.signature_value.data;
        RawPublicKeyEntity::try_from(&key)
            .and_then(|key| key.verify_signature(ECDSA_P256_SHA256, message, signature))
            .is_ok()
    }
}

fn key_hash(certificate: &X509Certificate<'_>) -> KeyHash {
    sha256(certificate.public_key().raw)
}
