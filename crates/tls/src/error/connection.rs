//! Why a TLS connection cannot go on: in few classes for counters, and in words for people.
//!
//! Owns the translation of rustls' faults. Never names a key or what was in a record.

use std::fmt;

use rustls::{CertificateError, Error, InvalidMessage, PeerIncompatible};

use crate::error::advice::advice;

/// Why a TLS connection cannot go on.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct TlsError {
    kind: TlsErrorKind,
    text: String,
    has_advice: bool,
}

/// What kind of breach it is.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum TlsErrorKind {
    /// What arrived is no TLS.
    NotTls,
    /// No version of TLS in common.
    Version,
    /// No cipher suite, key exchange or signature in common.
    Cipher,
    /// No application protocol in common.
    Alpn,
    /// No certificate for the name that was asked for.
    UnknownName,
    /// The other end shows no certificate, but has to.
    NoCertificate,
    /// The other end's certificate is not valid now.
    CertificateExpired,
    /// The other end's certificate is of no CA that is trusted.
    CertificateUntrusted,
    /// The other end's certificate has another name.
    CertificateName,
    /// The other end's certificate has another fault.
    CertificateBad,
    /// The other end gave up, and said why.
    Alert,
    /// The other end does not keep to the protocol.
    Protocol,
}

impl TlsErrorKind {
    /// All of them, in the order of their numbers.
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

    /// A word for labels.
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
    /// Its class.
    pub fn kind(&self) -> TlsErrorKind {
        self.kind
    }

    /// Whether the text names a misconfiguration and its fix.
    pub(crate) fn has_advice(&self) -> bool {
        self.has_advice
    }

    pub(crate) fn from_rustls(error: &Error) -> Self {
        let advice = advice(error);
        Self {
            kind: classify(error),
            has_advice: advice.is_some(),
            text: advice.unwrap_or_else(|| error.to_string()),
        }
    }

    pub(crate) fn other(error: impl fmt::Display) -> Self {
        Self {
            kind: TlsErrorKind::Protocol,
            text: error.to_string(),
            has_advice: false,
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
        // rustls has no other word for it: the resolver found nothing to show.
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
        // A CA of the same name, and another key.
        Why::UnknownIssuer | Why::BadSignature => TlsErrorKind::CertificateUntrusted,
        Why::NotValidForName | Why::NotValidForNameContext { .. } => TlsErrorKind::CertificateName,
        _ => TlsErrorKind::CertificateBad,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_class_is_listed_at_its_number() {
        for (index, class) in TlsErrorKind::ALL.into_iter().enumerate() {
            assert_eq!(class as usize, index, "{class:?}");
        }
    }
}
