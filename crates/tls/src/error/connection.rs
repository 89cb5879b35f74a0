//! The error of a TLS connection: a kind for metrics and a message for logs.
//!
//! Messages never contain keys or record contents.

use std::fmt;

use rustls::{CertificateError, Error, InvalidMessage, PeerIncompatible};

use crate::error::advice::advice;

/// A fatal error on a TLS connection.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct TlsError {
    kind: TlsErrorKind,
    text: String,
    has_advice: bool,
    server_name: Option<Box<str>>,
}

/// The category of a [`TlsError`].
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum TlsErrorKind {
    /// The peer does not speak TLS.
    NotTls,
    /// No TLS version in common.
    Version,
    /// No cipher suite, key exchange or signature in common.
    Cipher,
    /// No application protocol in common.
    Alpn,
    /// No certificate for the requested server name.
    UnknownName,
    /// The peer sent no certificate although one is required.
    NoCertificate,
    /// The peer's certificate has expired or is not yet valid.
    CertificateExpired,
    /// The peer's certificate is not signed by a trusted CA.
    CertificateUntrusted,
    /// The peer's certificate does not have the expected name.
    CertificateName,
    /// The peer's certificate is invalid for another reason.
    CertificateBad,
    /// The peer sent a fatal alert.
    Alert,
    /// The peer violated the protocol.
    Protocol,
}

impl TlsErrorKind {
    /// All kinds, in discriminant order.
    pub const ALL: [Self; 12] = [
        Self::NotTls,
        Self::Version,
        Self::Cipher,
        Self::Alpn,
        Self::UnknownName,
        Self::NoCertificate,
        Self::CertificateExpired,
        Self::CertificateUntrusted,
        Self::CertificateName,
        Self::CertificateBad,
        Self::Alert,
        Self::Protocol,
    ];

    /// The value of the metric label.
    pub fn label(self) -> &'static str {
        match self {
            Self::NotTls => "not_tls",
            Self::Version => "version",
            Self::Cipher => "cipher",
            Self::Alpn => "alpn",
            Self::UnknownName => "unknown_name",
            Self::NoCertificate => "no_certificate",
            Self::CertificateExpired => "certificate_expired",
            Self::CertificateUntrusted => "certificate_untrusted",
            Self::CertificateName => "certificate_name",
            Self::CertificateBad => "certificate_bad",
            Self::Alert => "alert",
            Self::Protocol => "protocol",
        }
    }
}

impl fmt::Display for TlsError {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.text)
    }
}

impl std::error::Error for TlsError {}

impl TlsError {
    /// The category of this error.
    pub fn kind(&self) -> TlsErrorKind {
        self.kind
    }

    /// On a server, the name that the client asked for (SNI). It is a valid DNS name.
    pub fn server_name(&self) -> Option<&str> {
        self.server_name.as_deref()
    }

    pub(crate) fn with_server_name(self, name: Option<&str>) -> Self {
        let server_name = name.map(Into::into);
        Self {
            server_name,
            ..self
        }
    }

    /// Whether the text names a misconfiguration and its fix.
    pub(crate) fn has_advice(&self) -> bool {
        self.has_advice
    }

    /// An error whose text names its cause and remedy.
    pub(crate) fn new(kind: TlsErrorKind, text: String) -> Self {
        Self {
            kind,
            text,
            has_advice: true,
            server_name: None,
        }
    }

    pub(crate) fn from_rustls(error: &Error) -> Self {
        if let Error::InvalidCertificate(CertificateError::Other(other)) = error
            && let Some(own) = other.0.downcast_ref::<Self>()
        {
            return own.clone();
        }
        let advice = advice(error);
        Self {
            kind: classify(error),
            has_advice: advice.is_some(),
            server_name: None,
            text: advice.unwrap_or_else(|| error.to_string()),
        }
    }

    pub(crate) fn other(error: impl fmt::Display) -> Self {
        Self {
            kind: TlsErrorKind::Protocol,
            text: error.to_string(),
            has_advice: false,
            server_name: None,
        }
    }
}

fn classify(error: &Error) -> TlsErrorKind {
    use InvalidMessage as Message;
    use PeerIncompatible as Peer;
    match error {
        Error::InvalidMessage(
            Message::InvalidContentType
            | Message::UnknownProtocolVersion
            | Message::InvalidEmptyPayload
            | Message::MessageTooLarge,
        ) => TlsErrorKind::NotTls,
        Error::PeerIncompatible(
            Peer::ServerDoesNotSupportTls12Or13
            | Peer::ServerTlsVersionIsDisabledByOurConfig
            | Peer::SupportedVersionsExtensionRequired
            | Peer::Tls12NotOffered
            | Peer::Tls12NotOfferedOrEnabled,
        ) => TlsErrorKind::Version,
        Error::PeerIncompatible(_) => TlsErrorKind::Cipher,
        Error::NoApplicationProtocol => TlsErrorKind::Alpn,
        // rustls has no variant for a resolver that returns no certificate.
        Error::General(text) if text.contains("certificate chain resolved") => {
            TlsErrorKind::UnknownName
        }
        Error::NoCertificatesPresented => TlsErrorKind::NoCertificate,
        Error::InvalidCertificate(cause) => classify_certificate(cause),
        Error::AlertReceived(_) => TlsErrorKind::Alert,
        _ => TlsErrorKind::Protocol,
    }
}

fn classify_certificate(error: &CertificateError) -> TlsErrorKind {
    use CertificateError as Why;
    match error {
        Why::Expired
        | Why::ExpiredContext { .. }
        | Why::NotValidYet
        | Why::NotValidYetContext { .. } => TlsErrorKind::CertificateExpired,
        // `BadSignature`: a trusted CA has the issuer's name but a different key.
        Why::UnknownIssuer | Why::BadSignature => TlsErrorKind::CertificateUntrusted,
        Why::NotValidForName | Why::NotValidForNameContext { .. } => TlsErrorKind::CertificateName,
        _ => TlsErrorKind::CertificateBad,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_kind_is_listed_at_its_discriminant() {
        for (index, class) in TlsErrorKind::ALL.into_iter().enumerate() {
            assert_eq!(class as usize, index, "{class:?}");
        }
    }
}
