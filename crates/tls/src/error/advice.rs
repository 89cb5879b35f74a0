//! The cause and the fix for handshakes that rustls refuses although OpenSSL would complete them.
//!
//! Only produces text; never changes what is accepted.

use rustls::{CertificateError, Error, OtherError, PeerMisbehaved};

use crate::verify::pinned::NotPinnedError;

/// The remedy for a certificate of version 1, or without subject alternative names.
pub(crate) const REISSUE: &str = "issue a version 3 certificate with subject alternative names: `openssl x509 -req -in \
     REQUEST.csr -CA CA.pem -CAkey CA.key -extfile <(echo subjectAltName=DNS:HOST)`";

/// `cause; remedy`, if the error is one of these.
pub(crate) fn advice(error: &Error) -> Option<String> {
    match error {
        Error::InvalidCertificate(error) => certificate_advice(error),
        Error::PeerMisbehaved(PeerMisbehaved::ServerNameMustContainOneHostName) => Some(
            "the client's server name (SNI) is not a host name, usually because it includes a port; \
             make the client send the name alone, as in `openssl s_client -connect HOST:PORT \
             -servername HOST`"
                .to_owned(),
        ),
        _ => None,
    }
}

fn certificate_advice(error: &CertificateError) -> Option<String> {
    let (cause, remedy) = match error {
        CertificateError::NotValidForNameContext { presented, .. } if presented.is_empty() => (
            "the certificate has no subject alternative names, and its Common Name is not used",
            REISSUE,
        ),
        CertificateError::NotValidForName => (
            "the certificate has none of the names in `subject_alt_names`, and its Common Name is not used",
            "list its names with `openssl x509 -noout -ext subjectAltName -in FILE`",
        ),
        CertificateError::UnsupportedSignatureAlgorithmContext { .. } => (
            "the certificate is signed with an unsupported algorithm, such as SHA-1 or MD5",
            "sign it again with `openssl x509 -req -sha256`",
        ),
        CertificateError::Other(OtherError(other)) if other.is::<NotPinnedError>() => {
            return Some(other.to_string());
        }
        CertificateError::Other(OtherError(other)) => match other.downcast_ref()? {
            webpki::Error::UnsupportedCertVersion => (
                "the certificate is of X.509 version 1, which is not supported",
                REISSUE,
            ),
            webpki::Error::CaUsedAsEndEntity => (
                "the certificate is marked as a CA, and is not itself among the trusted ones",
                "trust it directly, or make one with `openssl req -addext basicConstraints=CA:FALSE`",
            ),
            _ => return None,
        },
        _ => return None,
    };
    Some(format!("{cause}; {remedy}"))
}
