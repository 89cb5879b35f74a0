//! Reads X.509 certificates, and the DER elements in and around them.
//!
//! Never verifies anything: chains and signatures are checked by rustls.

use data_encoding::HEXLOWER;
use x509_parser::asn1_rs::{Any, FromDer};
use x509_parser::certificate::{X509Certificate, X509CertificateParser};
use x509_parser::nom::Parser;
use x509_parser::oid_registry::OID_X509_EXT_SUBJECT_ALT_NAME;
use x509_parser::x509::X509Version;

use crate::provider::sha256;

/// Parses one certificate in DER. The contents of its extensions stay unparsed.
pub(crate) fn parse(der: &[u8]) -> Option<X509Certificate<'_>> {
    let mut parser = X509CertificateParser::new().with_deep_parse_extensions(false);
    let (rest, certificate) = parser.parse(der).ok()?;
    rest.is_empty().then_some(certificate)
}

/// The SHA-256 fingerprint of a certificate, in lower-case hexadecimal.
pub(crate) fn fingerprint(certificate: &[u8]) -> String {
    HEXLOWER.encode(&sha256(certificate))
}

/// Whether a certificate predates version 3, and so cannot have extensions.
pub(crate) fn is_before_v3(der: &[u8]) -> bool {
    parse(der).is_some_and(|certificate| certificate.version() != X509Version::V3)
}

/// Whether a certificate has subject alternative names of any type.
pub(crate) fn has_alt_names(der: &[u8]) -> bool {
    parse(der).is_some_and(|certificate| {
        let mut extensions = certificate.iter_extensions();
        extensions.any(|extension| extension.oid == OID_X509_EXT_SUBJECT_ALT_NAME)
    })
}

/// Splits the contents of a SEQUENCE or SET into its elements. `None` if any is malformed.
pub(crate) fn elements(mut contents: &[u8]) -> Option<Vec<Any<'_>>> {
    let mut elements = Vec::new();
    while !contents.is_empty() {
        let (rest, element) = Any::from_der(contents).ok()?;
        elements.push(element);
        contents = rest;
    }
    Some(elements)
}
