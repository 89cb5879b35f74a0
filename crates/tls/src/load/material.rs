//! Builds validated certificates, keys and trust roots from PEM data.
//!
//! Contains every check that can be made before a connection exists. The time is an argument.

use std::sync::Arc;
use std::time::Duration;

use rustls::client::danger::ServerCertVerifier;
use rustls::pki_types::{ServerName, UnixTime};
use rustls::server::danger::ClientCertVerifier;
use rustls::sign::{CertifiedKey, SingleCertAndKey};
use rustls::{CertificateError, RootCertStore};

use crate::error::advice::REISSUE;
use crate::load::pem_contents::{
    Entry, KEY_HINT, Purpose, certificates, private_key, readable_certificates,
};
use crate::provider::provider;
use crate::source::{Contents, LoadError, PemSource, TlsFiles, read};
use crate::verify::ca::{CA_HINT, ClientVerifier, ExpectedNames, ServerVerifier};
use crate::x509::certificate::is_before_v3;
use crate::x509::validity::{Validity, date};

pub(crate) const CERTIFICATE_HINT: &str = "use a PEM certificate chain (-----BEGIN CERTIFICATE-----): the leaf first, then any \
     intermediates";
const KEY_TYPES_HINT: &str = "use an ECDSA key on P-256, P-384 or P-521, an Ed25519 key, or an RSA key of 2048 to 4096 \
     bits";

/// The certificate and trust roots of one side of a connection.
pub(crate) struct Material {
    pub(crate) identity: Option<LocalCertificate>,
    pub(crate) roots: Option<Arc<RootCertStore>>,
}

/// The certificate chain and key that this side presents.
pub(crate) struct LocalCertificate {
    pub(crate) key: Arc<CertifiedKey>,
    /// When the certificate expires, in seconds since the Unix epoch.
    pub(crate) not_after: u64,
}

/// A certificate chain and its private key as PEM data, with their sources for error messages.
#[derive(Clone, Copy)]
pub(crate) struct CertificatePem<'a> {
    pub(crate) chain_source: &'a PemSource,
    pub(crate) key_source: &'a PemSource,
    pub(crate) chain: &'a [u8],
    pub(crate) key: &'a [u8],
}

impl LocalCertificate {
    pub(crate) fn resolver(&self) -> Arc<SingleCertAndKey> {
        Arc::new(SingleCertAndKey::from(Arc::clone(&self.key)))
    }
}

impl Material {
    /// Validates the contents of `files` at `now`, in seconds since the Unix epoch. The CAs will be
    /// trusted for `purposes`.
    pub(crate) fn load(
        files: &TlsFiles,
        contents: &Contents,
        purposes: &[Purpose],
        now: u64,
    ) -> Result<Self, LoadError> {
        let identity = match (&files.identity, &contents.identity) {
            (Some((chain_source, key_source)), Some((chain, key))) => {
                let pem = CertificatePem {
                    chain_source,
                    key_source,
                    chain,
                    key,
                };
                Some(local_certificate(pem, now)?)
            }
            _ => None,
        };
        let roots = match (&files.trusted_ca, &contents.trusted_ca) {
            (Some(file), Some(read)) => Some(roots(file, read, purposes)?),
            _ => None,
        };
        Ok(Self { identity, roots })
    }
}

fn local_certificate(pem: CertificatePem<'_>, now: u64) -> Result<LocalCertificate, LoadError> {
    let (key, validity) = certified_key(pem)?;
    check_validity(pem.chain_source, validity, now)?;
    Ok(LocalCertificate {
        key: Arc::new(key),
        not_after: validity.not_after,
    })
}

fn check_validity(file: &PemSource, validity: Validity, now: u64) -> Result<(), LoadError> {
    let Validity {
        not_before,
        not_after,
    } = validity;
    if not_after < now {
        let cause = format!("the certificate expired on {}", date(not_after));
        return Err(file.error(cause, "renew it, or correct this machine's clock"));
    }
    if now < not_before {
        let cause = format!("the certificate is not valid before {}", date(not_before));
        return Err(file.error(cause, "wait, or correct this machine's clock"));
    }
    Ok(())
}

/// Parses a certificate chain and its key, without checking the validity period.
pub(crate) fn certified_key(
    pem: CertificatePem<'_>,
) -> Result<(CertifiedKey, Validity), LoadError> {
    let (file, key_file) = (pem.chain_source, pem.key_source);
    let chain = certificates(file, pem.chain, CERTIFICATE_HINT)?;
    let chain: Vec<_> = chain.into_iter().map(|entry| entry.der).collect();
    let validity = chain.first().and_then(|first| Validity::of(first));
    let validity =
        validity.ok_or_else(|| file.error("the certificate is malformed", CERTIFICATE_HINT))?;
    if chain.first().is_some_and(|leaf| is_before_v3(leaf)) {
        return Err(file.error(
            "the certificate is X.509 version 1, which is not supported because it has no \
             subject alternative names",
            REISSUE,
        ));
    }
    let key = private_key(key_file, pem.key)?;
    let key = CertifiedKey::from_der(chain, key, &provider()).map_err(|error| match error {
        rustls::Error::InconsistentKeys(_) => key_file.error(
            format!(
                "the key does not match the certificate in {}",
                file.location()
            ),
            "use the key that the certificate was issued for",
        ),
        rustls::Error::General(_) => key_file.error(
            "the key is malformed or of an unsupported type",
            KEY_TYPES_HINT,
        ),
        error => key_file.error(error, KEY_HINT),
    })?;
    Ok((key, validity))
}

/// The CAs in a file that may be trusted for all of `purposes`: at least one.
pub(crate) fn roots(
    file: &PemSource,
    read: &[u8],
    purposes: &[Purpose],
) -> Result<Arc<RootCertStore>, LoadError> {
    let mut roots = RootCertStore::empty();
    let mut excluded = Vec::new();
    for (index, entry) in certificates(file, read, CA_HINT)?.into_iter().enumerate() {
        let number = index + 1;
        if !purposes.iter().all(|purpose| entry.allows(*purpose)) {
            // Leaving it out does not help: a peer that presents it still chains to the root.
            let parsed = crate::x509::certificate::parse(&entry.der);
            if parsed.is_some_and(|it| it.subject().as_raw() != it.issuer().as_raw()) {
                return Err(file.error(
                    format!("the trust settings of certificate {number} exclude an intermediate CA, which cannot be enforced"),
                    "list only the intermediate CAs to trust, without their root",
                ));
            }
            excluded.push(number);
            continue;
        }
        let malformed = |_| file.error(format!("certificate {number} is malformed"), CA_HINT);
        roots.add(entry.der).map_err(malformed)?;
    }
    if roots.is_empty() {
        return Err(file.error(
            "the trust settings of its TRUSTED CERTIFICATE blocks exclude this use",
            "use another CA, or remove the settings with `openssl x509 -in FILE`",
        ));
    }
    if !excluded.is_empty() {
        tracing::warn!(%file, numbers = ?excluded, "some CAs are not trusted: their trust settings exclude this use");
    }
    Ok(Arc::new(roots))
}

/// The CAs that this system trusts for servers: at least one. Unusable ones are logged and skipped.
pub(crate) fn system_roots(file: &PemSource, read: &[u8]) -> Result<Arc<RootCertStore>, LoadError> {
    let mut roots = RootCertStore::empty();
    let found = readable_certificates(file, read).into_iter();
    let trusted = found.filter(|entry| entry.allows(Purpose::Servers));
    let (added, malformed) = roots.add_parsable_certificates(trusted.map(|entry| entry.der));
    if malformed > 0 {
        tracing::warn!(%file, malformed, "malformed CA certificates are ignored");
    }
    if added == 0 {
        return Err(file.error(
            "the system's CA bundle has no usable certificate",
            "install the package ca-certificates, or configure the CA to trust",
        ));
    }
    Ok(Arc::new(roots))
}

/// Checks that a certificate chain is well-formed and matches the key. Ignores the validity period.
///
/// # Errors
/// [`LoadError`], which never quotes the certificate or the key.
pub fn check_pair(certificate: &PemSource, key: &PemSource) -> Result<(), LoadError> {
    let (pair, _) = certified_key(CertificatePem {
        chain_source: certificate,
        key_source: key,
        chain: &read(certificate)?,
        key: &read(key)?,
    })?;
    // rustls sends the intermediates without parsing them.
    if pair.cert.iter().any(|der| Validity::of(der).is_none()) {
        return Err(certificate.error("one of the certificates is malformed", CERTIFICATE_HINT));
    }
    Ok(())
}

/// Checks that every certificate in a chain is valid at `now`, in seconds since the Unix epoch.
/// Malformed certificates are ignored.
///
/// # Errors
/// [`LoadError`] for the first certificate that is not valid.
pub fn check_valid_at(now: u64, chain: &PemSource) -> Result<(), LoadError> {
    let certificates = certificates(chain, &read(chain)?, CERTIFICATE_HINT).unwrap_or_default();
    let mut validities = certificates
        .iter()
        .filter_map(|Entry { der, .. }| Validity::of(der));
    validities.try_for_each(|validity| check_validity(chain, validity, now))
}

/// Checks that a source contains a usable CA bundle.
///
/// # Errors
/// [`LoadError`].
pub fn check_ca(ca: &PemSource) -> Result<(), LoadError> {
    roots(ca, &read(ca)?, &[]).map(drop)
}

/// Verifies this node's peer certificate as other nodes will: signed by the trusted CA, valid for
/// `host`, and usable for both server and client authentication.
pub(crate) fn check_peer(
    files: &TlsFiles,
    identity: &LocalCertificate,
    roots: &Arc<RootCertStore>,
    host: &ServerName<'_>,
    now: u64,
) -> Result<(), LoadError> {
    let (Some((file, _)), Some(ca_file)) = (&files.identity, &files.trusted_ca) else {
        return Ok(());
    };
    let Some((certificate, intermediates)) = identity.key.cert.split_first() else {
        return Ok(());
    };
    let now = UnixTime::since_unix_epoch(Duration::from_secs(now));
    let server = ServerVerifier::new(Arc::clone(roots), ExpectedNames::any());
    let serves = server.verify_server_cert(certificate, intermediates, host, &[], now);
    serves.map_err(|error| peer_error(file, ca_file, &error, Some(host)))?;
    let client = ClientVerifier::new(ca_file, Arc::clone(roots), ExpectedNames::any(), false)?;
    let calls = client.verify_client_cert(certificate, intermediates, now);
    calls.map_err(|error| peer_error(file, ca_file, &error, None))?;
    Ok(())
}

fn peer_error(
    file: &PemSource,
    ca_file: &PemSource,
    error: &rustls::Error,
    host: Option<&ServerName<'_>>,
) -> LoadError {
    use CertificateError as Why;
    let rustls::Error::InvalidCertificate(cause) = error else {
        return file.error(error, CERTIFICATE_HINT);
    };
    match (cause, host) {
        (Why::UnknownIssuer, _) => {
            let ca = ca_file.location();
            let cause = format!("the certificate is not signed by a CA in {ca}");
            file.error(
                cause,
                "use a certificate from that CA, or trust the CA that signed it",
            )
        }
        (Why::NotValidForName | Why::NotValidForNameContext { .. }, Some(host)) => file.error(
            format!(
                "the certificate is not valid for {}, this node's advertised peer host",
                host.to_str()
            ),
            "issue one with that host among its subject alternative names",
        ),
        (Why::InvalidPurpose | Why::InvalidPurposeContext { .. }, Some(_)) => file.error(
            "the certificate is not valid for server authentication",
            "issue one whose extended key usage has serverAuth and clientAuth",
        ),
        (Why::InvalidPurpose | Why::InvalidPurposeContext { .. }, None) => file.error(
            "the certificate is not valid for client authentication",
            "issue one whose extended key usage has serverAuth and clientAuth",
        ),
        (cause, _) => file.error(cause, CERTIFICATE_HINT),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The output of `openssl x509 -req` without an extensions file.
    const VERSION_1: &str = "\
-----BEGIN CERTIFICATE-----
MIIBIzCBywIUYDe3Mpghc6Oh4jp+2eQdVobeM1EwCgYIKoZIzj0EAwIwFDESMBAG
A1UEAwwJYS5leGFtcGxlMCAXDTI2MTIxODIxMTM1OVoYDzIxMjYxMTI0MjExMzU5
WjAUMRIwEAYDVQQDDAlhLmV4YW1wbGUwWTATBgcqhkjOPQIBBggqhkjOPQMBBwNC
AARWACwCQRoDTr+q9CPRWweBKmsw2pzrqrorCojtab0ZU/6TSSdiuQIFRYaYoeuA
yu8kgwa6ygsUU1PhiTzIKXpZMAoGCCqGSM49BAMCA0cAMEQCIBUqvqI8CFShJRK4
ZvgFD61IAFd6PAydMCXtXpmDg3rKAiBca30L3kLNykqTJSOJVDkFYvKzrE+PKgzM
6i0OwQPazg==
-----END CERTIFICATE-----
";
    /// A certificate and its key, in PEM.
    fn pair() -> (String, String) {
        pair_of(&rcgen::PKCS_ECDSA_P256_SHA256)
    }

    fn pair_of(kind: &'static rcgen::SignatureAlgorithm) -> (String, String) {
        let key = rcgen::KeyPair::generate_for(kind).unwrap();
        let parameters = rcgen::CertificateParams::new(vec!["a.example".to_owned()]).unwrap();
        let certificate = parameters.self_signed(&key).unwrap();
        (certificate.pem(), key.serialize_pem())
    }

    #[test]
    fn an_invalid_pair_is_rejected_without_quoting_the_key() {
        let ((certificate, key), (other, _)) = (pair(), pair());
        let held = |field, text: &str| PemSource::inline(field, "Secret/a", text);
        let check = |chain: &str, key: &str| {
            let checked = check_pair(&held("certificate_chain", chain), &held("private_key", key));
            checked.map_err(|error| error.to_string())
        };
        assert_eq!(check(&certificate, &key), Ok(()));
        let secret = key.lines().nth(1).unwrap();
        let as_numbers: Vec<_> = secret.bytes().map(|byte| byte.to_string()).collect();
        let as_numbers = as_numbers.join(", ");
        for (chain, key, error) in [
            (
                &other,
                key.clone(),
                "private_key: the key does not match the certificate in Secret/a; ",
            ),
            (
                &certificate,
                key.replace('\n', "\\n"),
                "private_key: its line breaks are written as",
            ),
            (
                &certificate,
                key.replace("-----END", "END"),
                "private_key: an -----END line is missing",
            ),
            (&certificate, key.replace(secret, "!"), "private_key: "),
            (
                &certificate,
                String::new(),
                "private_key: no PEM private key found; ",
            ),
            (
                &key.replace("PRIVATE KEY", "CERTIFICATE"),
                key.clone(),
                "certificate_chain: ",
            ),
            (
                &(certificate.clone() + &key.replace("PRIVATE KEY", "CERTIFICATE")),
                key.clone(),
                "certificate_chain: one of the certificates is malformed; ",
            ),
        ] {
            let message = check(chain, &key).unwrap_err();
            assert!(
                message.starts_with(&format!("Secret/a: {error}")),
                "{message}"
            );
            assert!(
                !message.contains(secret) && !message.contains(&as_numbers),
                "{message}"
            );
        }
        assert!(check_ca(&held("trusted_ca", &key)).is_err());
        assert!(!format!("{:?}", held("private_key", &key)).contains(secret));
    }

    #[test]
    fn a_version_1_certificate_is_rejected_with_the_remedy() {
        let (_, key) = pair();
        let check = |chain: &str, key: &str| {
            let held = |field, text: &str| PemSource::inline(field, "Secret/a", text);
            let checked = check_pair(&held("certificate_chain", chain), &held("private_key", key));
            checked.unwrap_err().to_string()
        };
        let message = check(VERSION_1, &key);
        assert!(
            message.starts_with("Secret/a: certificate_chain: the certificate is X.509 version 1"),
            "{message}"
        );
        assert!(
            message.contains("; issue a version 3 certificate"),
            "{message}"
        );
    }

    #[test]
    fn all_common_key_types_are_accepted() {
        for kind in [
            &rcgen::PKCS_ECDSA_P256_SHA256,
            &rcgen::PKCS_ECDSA_P384_SHA384,
            &rcgen::PKCS_ECDSA_P521_SHA512,
            &rcgen::PKCS_ED25519,
            &rcgen::PKCS_RSA_SHA256,
        ] {
            let (certificate, key) = pair_of(kind);
            let held = |field, text: &str| PemSource::inline(field, "Secret/a", text);
            check_pair(
                &held("certificate_chain", &certificate),
                &held("private_key", &key),
            )
            .unwrap();
        }
    }

    #[test]
    fn the_validity_of_every_certificate_in_a_chain_is_checked() {
        const DAY: u64 = 86_400;
        let loaded = |from: i32, to: i32| {
            let key = rcgen::KeyPair::generate().unwrap();
            let mut parameters =
                rcgen::CertificateParams::new(vec!["a.example".to_owned()]).unwrap();
            parameters.not_before = rcgen::date_time_ymd(from, 1, 1);
            parameters.not_after = rcgen::date_time_ymd(to, 1, 1);
            parameters.self_signed(&key).unwrap().pem()
        };
        let (long, short) = (loaded(1971, 1990), loaded(1972, 1973));
        let chain = PemSource::inline("certificate_chain", "Secret/a", long + &short);
        let text = |now| check_valid_at(now, &chain).map_err(|error| error.to_string());
        assert_eq!(text(2 * 365 * DAY + DAY), Ok(()));
        let early = text(365 * DAY + DAY).unwrap_err();
        assert!(
            early.contains("is not valid before 1972-01-01 00:00 UTC; wait"),
            "{early}"
        );
        let late = text(4 * 365 * DAY).unwrap_err();
        assert!(
            late.contains("expired on 1973-01-01 00:00 UTC; renew it"),
            "{late}"
        );
    }
}
