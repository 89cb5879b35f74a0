//! What is wrong with a connection that this end opened, in words that help.
//!
//! Owns the translation of TLS faults. Never hides one that it does not know: that is told as it
//! came.

use std::io;

use rustls::{AlertDescription, CertificateError, InvalidMessage};

use crate::error::advice::advice;

/// How the words begin when the other end turned this end's certificate away.
const REFUSED: &str = "not let in: ";

/// Whether a reason says that the other end turned this end away in the handshake, so that nothing
/// that was sent was ever read.
pub fn was_refused(reason: &str) -> bool {
    reason.starts_with(REFUSED)
}

/// One connection, and the settings that its certificates come from.
#[derive(Debug, Clone)]
pub(crate) struct DialTarget {
    /// `HOST:PORT`.
    pub(crate) authority: String,
    pub(crate) ca_setting: &'static str,
    pub(crate) cert_setting: &'static str,
}

impl DialTarget {
    /// The fault in words; as it is if it has none to do with TLS.
    pub(crate) fn explain(&self, error: io::Error) -> io::Error {
        let Some(tls_error) = error.get_ref().and_then(|inner| inner.downcast_ref()) else {
            return match error.kind() {
                io::ErrorKind::UnexpectedEof => {
                    let text =
                        "the connection was closed in the TLS handshake; does the port speak TLS?";
                    io::Error::new(error.kind(), text)
                }
                _ => error,
            };
        };
        io::Error::new(error.kind(), self.describe(tls_error))
    }

    /// What a plain connection says whose other end answered as TLS does.
    pub(crate) fn unexpected_tls(&self) -> io::Error {
        let Self { authority, .. } = self;
        let text = format!("the port speaks TLS: use https://{authority}");
        io::Error::new(io::ErrorKind::InvalidData, text)
    }

    fn describe(&self, error: &rustls::Error) -> String {
        let Self {
            authority,
            ca_setting: ca,
            cert_setting: own,
        } = self;
        if let Some(advice) = advice(error) {
            return format!("{authority}: {advice}");
        }
        match error {
            rustls::Error::InvalidMessage(InvalidMessage::InvalidContentType) => {
                format!("the port speaks plain text, not TLS: use http://{authority}")
            }
            rustls::Error::InvalidCertificate(cause) => self.describe_certificate_error(cause),
            rustls::Error::AlertReceived(alert) => match alert {
                AlertDescription::CertificateRequired => {
                    format!("{REFUSED}the port asks for a certificate of this end; give {own}")
                }
                AlertDescription::CertificateExpired => {
                    format!(
                        "{REFUSED}this end's certificate has expired, says the other; renew {own}"
                    )
                }
                AlertDescription::UnknownCA => format!(
                    "{REFUSED}this end's certificate is of a CA that the port does not trust; give \
                     another one with {own}"
                ),
                AlertDescription::BadCertificate
                | AlertDescription::UnsupportedCertificate
                | AlertDescription::CertificateRevoked
                | AlertDescription::CertificateUnknown
                | AlertDescription::DecryptError
                | AlertDescription::AccessDenied => format!(
                    "{REFUSED}the port does not accept this end's certificate, or asks for one \
                     ({alert:?}); give one of a CA that it trusts with {own}"
                ),
                _ => format!(
                    "the other end ended the TLS handshake ({alert:?}); see its log, and {ca}"
                ),
            },
            error => error.to_string(),
        }
    }

    fn describe_certificate_error(&self, cause: &CertificateError) -> String {
        use CertificateError as Why;
        let Self {
            authority,
            ca_setting: ca,
            ..
        } = self;
        match cause {
            Why::UnknownIssuer => format!(
                "the certificate of {authority} is of a CA that is not trusted here; give its CA with {ca}"
            ),
            Why::Expired | Why::ExpiredContext { .. } => {
                format!("the certificate of {authority} has expired; renew it there")
            }
            Why::NotValidForNameContext { presented, .. } => format!(
                "the certificate there is not valid for {authority}, only for {}; call it by such a \
                 name, or make one with this name",
                presented.join(", ")
            ),
            cause => format!("the certificate of {authority} is not accepted: {cause}"),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn explained(error: impl Into<Box<dyn std::error::Error + Send + Sync>>) -> String {
        let call = DialTarget {
            authority: "a:1".to_owned(),
            ca_setting: "--cacert",
            cert_setting: "--cert and --key",
        };
        call.explain(io::Error::new(io::ErrorKind::InvalidData, error))
            .to_string()
    }

    #[test]
    fn only_the_certificates_turned_away_by_the_other_end_count_as_refused() {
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
        let issuer = rustls::Error::InvalidCertificate(CertificateError::UnknownIssuer);
        let text = explained(issuer);
        assert!(!was_refused(&text) && text.contains("--cacert"), "{text}");
    }

    #[test]
    fn a_plain_port_is_called_plain() {
        let error = rustls::Error::InvalidMessage(InvalidMessage::InvalidContentType);
        assert!(explained(error).contains("use http://a:1"));
    }
}
