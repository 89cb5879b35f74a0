//! Takes the certificates, or the private key, out of a PEM file.
//!
//! One file may hold both, with the parameters that OpenSSL writes beside them. Any other block is
//! logged as ignored. Never verifies a certificate.

use rustls::pki_types::{CertificateDer, PrivateKeyDer};
use x509_parser::asn1_rs::{Any, Class, FromDer, Tag};

use crate::load::pem_blocks::{Block, PemError, blocks};
use crate::source::{LoadError, PemSource};
use crate::x509::certificate::elements;

pub(crate) const KEY_HINT: &str = "use an unencrypted PEM private key: PKCS#8, PKCS#1 or SEC1";

/// A certificate that is followed by OpenSSL's trust settings (`openssl x509 -trustout`).
const TRUSTED: &str = "TRUSTED CERTIFICATE";
const CERTIFICATES: [&str; 4] = [
    "CERTIFICATE",
    "X509 CERTIFICATE",
    "X.509 CERTIFICATE",
    TRUSTED,
];

/// What a CA is trusted for.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Purpose {
    Servers,
    Clients,
}

/// A certificate from a file.
pub(crate) struct Entry {
    pub(crate) der: CertificateDer<'static>,
    /// OpenSSL's trust settings in DER; empty if there are none.
    settings: Vec<u8>,
}

/// The certificates in a file: at least one. `remedy` says what the file should hold.
pub(crate) fn certificates(
    file: &PemSource,
    read: &[u8],
    remedy: &'static str,
) -> Result<Vec<Entry>, LoadError> {
    let (found, others): (Vec<_>, Vec<_>) = all_blocks(file, read)?
        .into_iter()
        .partition(is_certificate);
    if found.is_empty() {
        return Err(match others.iter().any(|block| block.label == "PKCS7") {
            true => file.error(
                "it is a PKCS#7 bundle",
                "convert it with `openssl pkcs7 -print_certs -in FILE`",
            ),
            false => file.error(missing("certificate", &others), remedy),
        });
    }
    log_ignored(file, &others);
    Ok(found.into_iter().map(Entry::new).collect())
}

/// The certificates in a bundle that the operator does not maintain: damaged blocks are only
/// logged.
pub(crate) fn readable_certificates(file: &PemSource, read: &[u8]) -> Vec<Entry> {
    let readable = blocks(read).into_iter().filter_map(|block| {
        let log =
            |error: &PemError| tracing::warn!(%file, error = error.cause, "a PEM block is ignored");
        block.inspect_err(log).ok()
    });
    let (found, others): (Vec<_>, Vec<_>) = readable.partition(is_certificate);
    log_ignored(file, &others);
    found.into_iter().map(Entry::new).collect()
}

/// The first private key in a file.
pub(crate) fn private_key(
    file: &PemSource,
    read: &[u8],
) -> Result<PrivateKeyDer<'static>, LoadError> {
    let (keys, others): (Vec<_>, Vec<_>) = all_blocks(file, read)?.into_iter().partition(is_key);
    if keys.len() > 1 {
        tracing::warn!(%file, "the file has several private keys; only the first is used");
    }
    let Some(key) = keys.into_iter().next() else {
        return Err(file.error(missing("private key", &others), KEY_HINT));
    };
    log_ignored(file, &others);
    match key.label.as_str() {
        _ if key.is_encrypted => Err(file.error(
            "the private key is encrypted with a password",
            "decrypt it with `openssl pkey -in FILE`",
        )),
        "PRIVATE KEY" => Ok(PrivateKeyDer::Pkcs8(key.der.into())),
        "RSA PRIVATE KEY" => Ok(PrivateKeyDer::Pkcs1(key.der.into())),
        "EC PRIVATE KEY" => Ok(PrivateKeyDer::Sec1(key.der.into())),
        label => Err(file.error(format!("keys of type {label} are not supported"), KEY_HINT)),
    }
}

/// All blocks of a file, or the first error.
fn all_blocks(file: &PemSource, read: &[u8]) -> Result<Vec<Block>, LoadError> {
    let blocks: Result<_, _> = blocks(read).into_iter().collect();
    blocks.map_err(|error| file.error(error.cause, error.remedy))
}

fn is_certificate(block: &Block) -> bool {
    CERTIFICATES.contains(&block.label.as_str())
}

fn is_key(block: &Block) -> bool {
    block.label.ends_with("PRIVATE KEY")
}

fn missing(expected: &str, found: &[Block]) -> String {
    match found.first() {
        Some(Block { label, .. }) => {
            format!("expected a PEM {expected}, but found a {label} block")
        }
        None => format!("no PEM {expected} found"),
    }
}

/// Whether a block has no effect although its author probably expects one, as for a revocation
/// list.
fn is_ignored(block: &Block) -> bool {
    !is_certificate(block) && !is_key(block) && !block.label.ends_with(" PARAMETERS")
}

fn log_ignored(file: &PemSource, blocks: &[Block]) {
    for Block { label, .. } in blocks.iter().filter(|block| is_ignored(block)) {
        tracing::warn!(%file, label, "a PEM block is ignored: only certificates and private keys are used");
    }
}

impl Entry {
    fn new(block: Block) -> Self {
        let mut der = block.der;
        let rest = match block.label == TRUSTED {
            true => Any::from_der(&der).map_or(0, |(rest, _)| rest.len()),
            false => 0,
        };
        let settings = der.split_off(der.len() - rest);
        Self {
            der: der.into(),
            settings,
        }
    }

    /// Whether its trust settings allow it as a CA for this purpose. Malformed settings allow
    /// nothing.
    pub(crate) fn allows(&self, purpose: Purpose) -> bool {
        self.settings.is_empty() || settings_allow(&self.settings, purpose) == Some(true)
    }
}

/// The settings are a sequence of optional fields: first a SEQUENCE of the purposes that are
/// trusted, then under tag `[0]` those that are rejected.
fn settings_allow(settings: &[u8], purpose: Purpose) -> Option<bool> {
    /// `anyExtendedKeyUsage`.
    const ANY: &[u8] = &[0x55, 0x1d, 0x25, 0];
    // `serverAuth` and `clientAuth` (RFC 5280, 4.2.1.12).
    let wanted: &[u8] = match purpose {
        Purpose::Servers => &[0x2b, 6, 1, 5, 5, 7, 3, 1],
        Purpose::Clients => &[0x2b, 6, 1, 5, 5, 7, 3, 2],
    };
    let lists_purpose = |list: &[u8]| {
        let oids = elements(list)?;
        Some(oids.iter().any(|oid| oid.data == wanted || oid.data == ANY))
    };
    let (_, settings) = Any::from_der(settings).ok()?;
    let mut is_allowed = true;
    for field in elements(settings.data)? {
        match (field.class(), field.tag()) {
            (Class::Universal, Tag::Sequence) => is_allowed &= lists_purpose(field.data)?,
            (Class::ContextSpecific, Tag(0)) => is_allowed &= !lists_purpose(field.data)?,
            _ => {}
        }
    }
    Some(is_allowed)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::load::material::roots;

    fn block(label: &str, der: &[u8]) -> String {
        pem::encode(&pem::Pem::new(label, der))
    }

    fn file() -> PemSource {
        PemSource::new("--key", "/a.pem")
    }

    #[test]
    fn trust_settings_are_cut_off_and_obeyed() {
        let key = rcgen::KeyPair::generate().unwrap();
        let ca = rcgen::CertificateParams::default()
            .self_signed(&key)
            .unwrap();
        let server_auth = [6, 8, 0x2b, 6, 1, 5, 5, 7, 3, 1];
        let list = |tag: u8| [&[0x30, 12, tag, 10], &server_auth[..]].concat();
        for (settings, servers, clients) in [
            (Vec::new(), true, true),
            // Only an alias.
            (b"\x30\x04\x0c\x02ca".to_vec(), true, true),
            (list(0x30), true, false),
            (list(0xa0), false, true),
            (vec![0x30, 9], false, false),
        ] {
            let text = block(TRUSTED, &[ca.der(), &settings[..]].concat());
            let entries = certificates(&file(), text.as_bytes(), "").unwrap();
            assert_eq!(entries[0].der, *ca.der());
            let trusts = |purpose| roots(&file(), text.as_bytes(), &[purpose]).is_ok();
            let trusted = (trusts(Purpose::Servers), trusts(Purpose::Clients));
            assert_eq!(trusted, (servers, clients), "{settings:?}");
        }
    }

    #[test]
    fn a_rejected_intermediate_ca_refuses_the_file() {
        let key = || rcgen::KeyPair::generate().unwrap();
        let (root_key, root_parameters) = (key(), rcgen::CertificateParams::default());
        let root = root_parameters.self_signed(&root_key).unwrap();
        let mut parameters = rcgen::CertificateParams::default();
        parameters
            .distinguished_name
            .push(rcgen::DnType::CommonName, "intermediate");
        let issuer = rcgen::Issuer::new(root_parameters, root_key);
        let intermediate = parameters.signed_by(&key(), &issuer).unwrap();
        let rejects_servers = [0x30, 12, 0xa0, 10, 6, 8, 0x2b, 6, 1, 5, 5, 7, 3, 1];
        let rejected = block(
            TRUSTED,
            &[intermediate.der(), &rejects_servers[..]].concat(),
        );
        let text = root.pem() + &rejected;
        let error = roots(&file(), text.as_bytes(), &[Purpose::Servers]).unwrap_err();
        assert!(error.to_string().contains("intermediate CA"), "{error}");
        assert!(roots(&file(), text.as_bytes(), &[Purpose::Clients]).is_ok());
    }

    #[test]
    fn one_file_may_hold_parameters_a_key_and_certificates() {
        let labels = [
            "EC PARAMETERS",
            "EC PRIVATE KEY",
            "CERTIFICATE",
            "X509 CERTIFICATE",
            "X509 CRL",
        ];
        let text = labels.map(|label| block(label, label.as_bytes())).concat();
        let key = private_key(&file(), text.as_bytes()).unwrap();
        assert!(matches!(&key, PrivateKeyDer::Sec1(_)) && key.secret_der() == b"EC PRIVATE KEY");
        assert_eq!(certificates(&file(), text.as_bytes(), "").unwrap().len(), 2);
        let blocks = all_blocks(&file(), text.as_bytes()).unwrap();
        let ignored: Vec<_> = blocks.iter().map(is_ignored).collect();
        assert_eq!(ignored, [false, false, false, false, true]);
    }

    #[test]
    fn an_unusable_key_is_refused_with_the_cause() {
        let headers = "-----\r\nProc-Type: 4,ENCRYPTED\r\nDEK-Info: AES-128-CBC,00FF\r\n\r\n";
        let legacy = block("RSA PRIVATE KEY", b"secret").replacen("-----\r\n", headers, 1);
        let encrypted = "is encrypted with a password; decrypt it with `openssl pkey -in FILE`";
        for (text, expected) in [
            (legacy, encrypted),
            (block("ENCRYPTED PRIVATE KEY", b"secret"), encrypted),
            (
                block("OPENSSH PRIVATE KEY", b"secret"),
                "type OPENSSH PRIVATE KEY are not",
            ),
            (
                block("PUBLIC KEY", b"secret"),
                "but found a PUBLIC KEY block",
            ),
        ] {
            let error = private_key(&file(), text.as_bytes())
                .unwrap_err()
                .to_string();
            assert!(
                error.contains(expected) && !error.contains("c2VjcmV0"),
                "{error}"
            );
        }
    }

    #[test]
    fn a_damaged_block_spoils_a_configured_file_but_not_the_system_bundle() {
        let good = block("CERTIFICATE", b"one");
        let text = format!("{good}{}{good}", good.replace("-----END", ""));
        assert!(certificates(&file(), text.as_bytes(), "").is_err());
        assert_eq!(readable_certificates(&file(), text.as_bytes()).len(), 2);
    }
}
