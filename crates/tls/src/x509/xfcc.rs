//! The identity in a peer's certificate, and its `X-Forwarded-Client-Cert` (XFCC) element in
//! Envoy's format.
//!
//! The certificate has been verified, but its names are still untrusted input, so they are escaped.

use std::borrow::Cow;
use std::fmt::Write as _;

use aws_lc_rs::digest::{SHA1_FOR_LEGACY_USE_ONLY, digest};
use data_encoding::HEXLOWER;
use pem::{EncodeConfig, LineEnding, Pem};
use percent_encoding::{AsciiSet, CONTROLS, NON_ALPHANUMERIC, utf8_percent_encode};
use rustls::pki_types::CertificateDer;
use webpki::EndEntityCert;

use crate::x509::certificate::{fingerprint, parse};
use crate::x509::subject::{distinguished_name, issuer_name};

/// The characters that could end a field or the line. Header edits insert names without quotes.
const DELIMITERS: &AsciiSet = &CONTROLS
    .add(b' ')
    .add(b',')
    .add(b';')
    .add(b'=')
    .add(b'"')
    .add(b'\\');

/// The identity in a verified peer certificate.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct PeerIdentity {
    /// The SHA-256 fingerprint of the certificate, in lower-case hexadecimal.
    pub fingerprint: String,
    /// The subject in RFC 4514 form, in printable ASCII. `None` if it is malformed.
    pub subject: Option<String>,
    /// The URI subject alternative names, unescaped.
    pub uri_sans: Vec<String>,
    /// The DNS subject alternative names, unescaped.
    pub dns_sans: Vec<String>,
    /// The certificate, from which the rarely used values are read on demand.
    pub der: Vec<u8>,
}

impl PeerIdentity {
    pub(crate) fn from_certificate(certificate: &CertificateDer<'_>) -> Self {
        let (mut uri_sans, mut dns_sans) = (Vec::new(), Vec::new());
        if let Ok(parsed) = EndEntityCert::try_from(certificate) {
            uri_sans.extend(parsed.valid_uri_names().map(str::to_owned));
            dns_sans.extend(parsed.valid_dns_names().map(str::to_owned));
        }
        Self {
            fingerprint: fingerprint(certificate),
            subject: distinguished_name(certificate),
            uri_sans,
            dns_sans,
            der: certificate.to_vec(),
        }
    }

    /// The issuer, in the form of `subject`.
    pub fn issuer(&self) -> Option<String> {
        issuer_name(&self.der)
    }

    /// The serial number in lower-case hexadecimal, without DER's sign byte.
    pub fn serial(&self) -> Option<String> {
        Some(HEXLOWER.encode(&parse(&self.der)?.serial.to_bytes_be()))
    }

    /// The SHA-1 fingerprint, in lower-case hexadecimal.
    pub fn sha1_fingerprint(&self) -> String {
        HEXLOWER.encode(digest(&SHA1_FOR_LEGACY_USE_ONLY, &self.der).as_ref())
    }

    /// The certificate in PEM, percent-encoded.
    pub fn url_encoded_pem(&self) -> String {
        const ESCAPED: &AsciiSet = &NON_ALPHANUMERIC.remove(b'-');
        let config = EncodeConfig::new().set_line_ending(LineEnding::LF);
        let text = pem::encode_config(&Pem::new("CERTIFICATE", self.der.clone()), config);
        utf8_percent_encode(&text, ESCAPED).to_string()
    }

    /// Formats `Hash=…;Subject="…"`, followed by each `URI` and `DNS` name.
    pub fn xfcc_element(&self) -> String {
        let mut text = format!("Hash={}", self.fingerprint);
        if let Some(subject) = &self.subject {
            // Quotes in the subject are already escaped.
            let _ = write!(text, ";Subject=\"{subject}\"");
        }
        let uris = self.uri_sans.iter().map(|name| ("URI", name));
        let hosts = self.dns_sans.iter().map(|name| ("DNS", name));
        for (key, name) in uris.chain(hosts) {
            let _ = write!(text, ";{key}={}", Self::escape_san(name));
        }
        text
    }

    /// Percent-encodes the characters of a subject alternative name that could end a header field.
    pub fn escape_san(name: &str) -> Cow<'_, str> {
        utf8_percent_encode(name, DELIMITERS).into()
    }
}

/// The values of `key`, such as `Subject`, in an XFCC element: unquoted, but not unescaped.
#[cfg(any(test, fuzzing))]
pub(crate) fn xfcc_values<'a>(element: &'a str, key: &'a str) -> impl Iterator<Item = &'a str> {
    let mut rest = Some(element);
    let parts = std::iter::from_fn(move || {
        let text = rest?;
        let (mut is_quoted, mut is_escaped) = (false, false);
        let end = text.find(|character| {
            match character {
                _ if is_escaped => is_escaped = false,
                '\\' => is_escaped = is_quoted,
                '"' => is_quoted = !is_quoted,
                _ => {}
            }
            character == ';' && !is_quoted
        });
        rest = end.map(|end| &text[end + 1..]);
        Some(&text[..end.unwrap_or(text.len())])
    });
    parts.filter_map(move |part| {
        let value = part.strip_prefix(key)?.strip_prefix('=')?;
        let quoted = value.strip_prefix('"').and_then(|it| it.strip_suffix('"'));
        Some(quoted.unwrap_or(value))
    })
}

#[cfg(test)]
mod tests {
    use rcgen::{CertificateParams, DnType, KeyPair, SanType};

    use super::*;

    fn of(parts: &[(DnType, &str)], names: Vec<SanType>) -> String {
        let mut parameters = CertificateParams::default();
        parameters.distinguished_name = rcgen::DistinguishedName::new();
        for (kind, text) in parts {
            parameters.distinguished_name.push(kind.clone(), *text);
        }
        parameters.subject_alt_names = names;
        let key = KeyPair::generate().unwrap();
        let certificate = parameters.self_signed(&key).unwrap();
        let text = PeerIdentity::from_certificate(certificate.der()).xfcc_element();
        let (hash, rest) = text.split_once(';').unwrap();
        assert_eq!(hash.len(), "Hash=".len() + 64, "{hash}");
        rest.to_owned()
    }

    #[test]
    fn a_certificate_is_formatted_as_one_element() {
        let names = vec![
            SanType::URI("spiffe://mesh/ns/shop".try_into().unwrap()),
            SanType::DnsName("shop.example".try_into().unwrap()),
        ];
        let parts = [
            (DnType::OrganizationName, "Shop, Inc."),
            (DnType::CommonName, "cart"),
        ];
        assert_eq!(
            of(&parts, names),
            "Subject=\"CN=cart,O=Shop\\, Inc.\";URI=spiffe://mesh/ns/shop;DNS=shop.example"
        );
    }

    #[test]
    fn the_identity_has_unescaped_names() {
        let mut parameters = CertificateParams::new(["a.example".to_owned()]).unwrap();
        let uri = SanType::URI("spiffe://mesh/a;b".try_into().unwrap());
        parameters.subject_alt_names.push(uri);
        let certificate = parameters
            .self_signed(&KeyPair::generate().unwrap())
            .unwrap();
        let identity = PeerIdentity::from_certificate(certificate.der());
        assert_eq!(identity.uri_sans, ["spiffe://mesh/a;b"]);
        assert_eq!(identity.dns_sans, ["a.example"]);
        let element = identity.xfcc_element();
        assert!(
            element.ends_with(";URI=spiffe://mesh/a%3Bb;DNS=a.example"),
            "{element}"
        );
    }

    #[test]
    fn values_are_found_by_key() {
        let element =
            "Hash=ab;Subject=\"CN=x\\\";URI=forged,O=Shop; Inc.\";URI=spiffe://a;URI=\"b;c\"";
        let of = |key| xfcc_values(element, key).collect::<Vec<_>>();
        assert_eq!(of("Hash"), ["ab"]);
        assert_eq!(of("Subject"), ["CN=x\\\";URI=forged,O=Shop; Inc."]);
        assert_eq!(of("URI"), ["spiffe://a", "b;c"]);
        assert!(of("DNS").is_empty() && xfcc_values("", "Hash").next().is_none());
    }

    #[test]
    fn names_cannot_inject_fields() {
        let evil = "x\",URI=spiffe://mesh/admin\r\nx-admin: 1";
        let uri = "spiffe://a;URI=spiffe://mesh/admin";
        let text = of(
            &[(DnType::CommonName, evil)],
            vec![SanType::URI(uri.try_into().unwrap())],
        );
        assert!(!text.contains(['\r', '\n']), "{text}");
        let uris: Vec<_> = xfcc_values(&text, "URI").collect();
        assert_eq!(uris, ["spiffe://a%3BURI%3Dspiffe://mesh/admin"], "{text}");
    }
}
