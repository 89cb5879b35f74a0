//! Rewrites the TLS errors of outgoing connections to name the likely cause and the setting to
//! change. Unrecognized errors pass through unchanged.
//!
//! A rejection arrives in the first read, and h2 keeps only the text of such an error. So this module
//! also classifies its texts, by the constants from which it builds them.

use std::io;

use rustls::{AlertDescription, CertificateError, InvalidMessage, OtherError};

use crate::error::advice::advice;
use crate::mesh::peer::ServerRejection;

/// The prefix of every error in which the server rejected this client's certificate.
const REFUSED: &str = "TLS handshake rejected: ";

/// Parts of the other errors that only different settings can fix.
const OTHER_PROTOCOL: &str = "the port speaks ";
const UNTRUSTED: &str = "signed by a CA that is not trusted";
const OTHER_NAME: &str = "certificate is not valid for";

/// Whether an error message means that the server is up, but needs other TLS settings.
pub fn is_mismatch(reason: &str) -> bool {
    let parts = [REFUSED, OTHER_PROTOCOL, UNTRUSTED, OTHER_NAME];
    parts.into_iter().any(|it| reason.contains(it))
}

/// Whether an error message means that the server rejected the client during the handshake, and so
/// never read the request.
pub fn was_refused(reason: &str) -> bool {
    reason.starts_with(REFUSED)
}

/// The target of a connection, and the names of the settings that supply its certificates.
#[derive(Debug, Clone)]
pub(crate) struct DialTarget {
    /// `HOST:PORT`.
    pub(crate) authority: String,
    pub(crate) ca_setting: &'static str,
    pub(crate) cert_setting: &'static str,
    /// Whether the certificates are from the mesh's CA, so that no setting supplies them.
    pub(crate) is_mesh: bool,
}

impl DialTarget {
    /// Adds the likely cause to a TLS error. Other errors are returned unchanged.
    pub(crate) fn explain(&self, error: io::Error) -> io::Error {
        let Some(tls_error) = error.get_ref().and_then(|inner| inner.downcast_ref()) else {
            return match error.kind() {
                io::ErrorKind::UnexpectedEof => {
                    let text = "the connection was closed during the TLS handshake; does the port speak \
                         TLS?";
                    io::Error::new(error.kind(), text)
                }
                _ => error,
            };
        };
        if let rustls::Error::InvalidCertificate(CertificateError::Other(OtherError(cause))) =
            tls_error
            && let Some(rejection) = cause.downcast_ref::<ServerRejection>()
        {
            return io::Error::new(error.kind(), rejection.clone());
        }
        let text = self.is_mesh.then(|| describe_in_mesh(tls_error)).flatten();
        io::Error::new(
            error.kind(),
            text.unwrap_or_else(|| self.describe(tls_error)),
        )
    }

    /// The error for a plaintext connection that received a TLS alert.
    pub(crate) fn unexpected_tls(&self) -> io::Error {
        let Self { authority, .. } = self;
        let text = format!("{OTHER_PROTOCOL}TLS: use https://{authority}");
        io::Error::new(io::ErrorKind::InvalidData, text)
    }

    fn describe(&self, error: &rustls::Error) -> String {
        let Self {
            authority,
            ca_setting,
            cert_setting,
            ..
        } = self;
        if let Some(advice) = advice(error) {
            return format!("{authority}: {advice}");
        }
        match error {
            rustls::Error::InvalidMessage(InvalidMessage::InvalidContentType) => {
                format!("{OTHER_PROTOCOL}plain text, not TLS: use http://{authority}")
            }
            rustls::Error::InvalidCertificate(cause) => self.describe_certificate_error(cause),
            rustls::Error::AlertReceived(alert) => match alert {
                AlertDescription::CertificateRequired => {
                    format!("{REFUSED}the server requires a client certificate; set {cert_setting}")
                }
                AlertDescription::CertificateExpired => {
                    format!(
                        "{REFUSED}the server reports that the client certificate has expired; \
                         renew {cert_setting}"
                    )
                }
                AlertDescription::UnknownCA => format!(
                    "{REFUSED}the server does not trust the CA of the client certificate; set \
                     another one with {cert_setting}"
                ),
                AlertDescription::BadCertificate
                | AlertDescription::UnsupportedCertificate
                | AlertDescription::CertificateRevoked
                | AlertDescription::CertificateUnknown
                | AlertDescription::DecryptError
                | AlertDescription::AccessDenied => format!(
                    "{REFUSED}the client certificate is missing or not accepted ({alert:?}); set \
                     one from a CA that the server trusts with {cert_setting}"
                ),
                _ => format!(
                    "the server aborted the TLS handshake ({alert:?}); check its log, and \
                     {ca_setting}"
                ),
            },
            error => error.to_string(),
        }
    }

    fn describe_certificate_error(&self, cause: &CertificateError) -> String {
        use CertificateError as Why;
        let Self {
            authority,
            ca_setting,
            ..
        } = self;
        match cause {
            Why::UnknownIssuer => format!(
                "the certificate of {authority} is {UNTRUSTED}; set its CA with {ca_setting}"
            ),
            Why::Expired | Why::ExpiredContext { .. } => {
                format!("the certificate of {authority} has expired; renew it on that server")
            }
            Why::NotValidForNameContext { presented, .. } => format!(
                "the server's {OTHER_NAME} {authority}, only for {}; connect by \
                 one of those names, or issue a certificate for this one",
                presented.join(", ")
            ),
            cause => format!("the certificate of {authority} is not accepted: {cause}"),
        }
    }
}

/// The errors whose remedy differs with the built-in CA.
fn describe_in_mesh(error: &rustls::Error) -> Option<String> {
    Some(match error {
        rustls::Error::InvalidMessage(InvalidMessage::InvalidContentType) => {
            format!(
                "{OTHER_PROTOCOL}plain text, so it is not that of a mesh with the built-in CA; check \
                 the address"
            )
        }
        rustls::Error::AlertReceived(AlertDescription::CertificateExpired) => format!(
            "{REFUSED}by the server's clock, this machine's certificate has expired or is not \
             valid yet; check the clocks of both machines"
        ),
        rustls::Error::AlertReceived(AlertDescription::UnknownCA) => format!(
            "{REFUSED}the server no longer trusts the root that signed this machine's \
             certificate; it must be renewed"
        ),
        rustls::Error::AlertReceived(AlertDescription::CertificateRequired) => {
            format!("{REFUSED}the port requires a certificate; use the server's client port")
        }
        rustls::Error::AlertReceived(alert) => {
            format!("the server aborted the TLS handshake ({alert:?}); check its log")
        }
        _ => return None,
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    fn explained(error: impl Into<Box<dyn std::error::Error + Send + Sync>>) -> String {
        let call = DialTarget {
            authority: "a:1".to_owned(),
            ca_setting: "--cacert",
            cert_setting: "--cert and --key",
            is_mesh: false,
        };
        call.explain(io::Error::new(io::ErrorKind::InvalidData, error))
            .to_string()
    }

    #[test]
    fn only_client_certificate_alerts_count_as_refused() {
        let alert = |alert| explained(rustls::Error::AlertReceived(alert));
        for refused in [
            AlertDescription::CertificateRequired,
            AlertDescription::BadCertificate,
            AlertDescription::UnknownCA,
            AlertDescription::CertificateExpired,
        ] {
            let text = alert(refused);
            assert!(
                was_refused(&text) && text.contains("--cert and --key"),
                "{text}"
            );
        }
        assert!(!was_refused(&alert(AlertDescription::InternalError)));
        assert!(!was_refused(&explained("connection reset")));
        assert!(!is_mismatch(&explained("connection reset")));
        assert!(!is_mismatch(&alert(AlertDescription::InternalError)));
        assert!(is_mismatch(&alert(AlertDescription::UnknownCA)));
        let issuer = rustls::Error::InvalidCertificate(CertificateError::UnknownIssuer);
        let text = explained(issuer);
        assert!(!was_refused(&text) && text.contains("--cacert"), "{text}");
    }

    #[test]
    fn a_plaintext_port_is_reported_as_such() {
        let error = rustls::Error::InvalidMessage(InvalidMessage::InvalidContentType);
        assert!(explained(error).contains("use http://a:1"));
    }
}
