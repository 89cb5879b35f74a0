//! The outcomes of downstream TLS handshakes and of ClientHello inspection, as metric labels.

use tls::TlsErrorKind;

use crate::stats::flags::ResponseFlag;

/// Why a downstream TLS handshake failed.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum HandshakeFailure {
    Tls(TlsErrorKind),
    Closed,
    TimedOut,
}

impl HandshakeFailure {
    /// The number of distinct values.
    pub(crate) const COUNT: usize = TlsErrorKind::ALL.len() + 2;

    /// The index of its counter.
    pub(crate) fn index(self) -> usize {
        match self {
            Self::Tls(kind) => kind as usize,
            Self::Closed => Self::COUNT - 2,
            Self::TimedOut => Self::COUNT - 1,
        }
    }

    /// The metric label values, in index order.
    pub(crate) fn labels() -> impl Iterator<Item = &'static str> {
        let kinds = TlsErrorKind::ALL.into_iter().map(TlsErrorKind::label);
        kinds.chain(["closed", "timeout"])
    }
}

/// The result of inspecting a connection's ClientHello.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum InspectionResult {
    SniFound,
    SniNotFound,
    NotTls,
    TooLarge,
    Malformed,
    TimedOut,
    Closed,
}

impl InspectionResult {
    /// All values, in the order of [`Self::index`].
    pub(crate) const ALL: [Self; 7] = [
        Self::SniFound,
        Self::SniNotFound,
        Self::NotTls,
        Self::TooLarge,
        Self::Malformed,
        Self::TimedOut,
        Self::Closed,
    ];

    /// The position in [`Self::ALL`].
    pub(crate) fn index(self) -> usize {
        self as usize
    }

    /// The metric label value. Envoy's name is used where it has one.
    pub(crate) fn label(self) -> &'static str {
        match self {
            Self::SniFound => "sni_found",
            Self::SniNotFound => "sni_not_found",
            Self::NotTls => "tls_not_found",
            Self::TooLarge => "client_hello_too_large",
            Self::Malformed => "client_hello_malformed",
            Self::TimedOut => "timeout",
            Self::Closed => "closed",
        }
    }

    /// The response flag of a connection that is not routed after this result.
    pub(crate) fn flag(self) -> Option<ResponseFlag> {
        match self {
            Self::SniFound | Self::SniNotFound => Some(ResponseFlag::NoRoute),
            Self::NotTls | Self::TooLarge | Self::Malformed => {
                Some(ResponseFlag::DownstreamProtocolError)
            }
            Self::TimedOut => Some(ResponseFlag::RequestTimeout),
            Self::Closed => Some(ResponseFlag::DownstreamTermination),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_handshake_failure_has_an_index_and_a_label() {
        let all = TlsErrorKind::ALL.into_iter().map(HandshakeFailure::Tls);
        let all = all.chain([HandshakeFailure::Closed, HandshakeFailure::TimedOut]);
        let indices: Vec<_> = all.map(HandshakeFailure::index).collect();
        assert_eq!(indices, (0..HandshakeFailure::COUNT).collect::<Vec<_>>());
        assert_eq!(HandshakeFailure::labels().count(), HandshakeFailure::COUNT);
    }

    #[test]
    fn every_inspection_result_is_listed_at_its_index() {
        for (index, result) in InspectionResult::ALL.iter().enumerate() {
            assert_eq!(result.index(), index);
        }
    }
}
