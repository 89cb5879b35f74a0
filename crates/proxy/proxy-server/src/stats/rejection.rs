//! The reasons for which a downstream request is rejected as invalid, as metric labels.

/// Why a request was rejected.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum RejectReason {
    /// The head is malformed or ambiguous.
    MalformedHead,
    /// The body's framing is invalid.
    MalformedBody,
    /// The body exceeds the route's limit.
    BodyTooLarge,
    /// The head has too many bytes or fields.
    HeadTooLarge,
    /// The target is too long.
    TargetTooLong,
    /// The version is neither HTTP/1.0 nor HTTP/1.1.
    Version,
    /// A transfer coding other than chunked.
    TransferCoding,
    /// A CONNECT request that no route accepts.
    Connect,
    /// The request did not arrive in time.
    Timeout,
    /// The client caused an HTTP/2 connection error.
    Http2,
    /// The client caused an HTTP/3 connection error.
    Http3,
}

impl RejectReason {
    /// All values, in the order of [`Self::index`].
    pub(crate) const ALL: [Self; 11] = [
        Self::MalformedHead,
        Self::MalformedBody,
        Self::BodyTooLarge,
        Self::HeadTooLarge,
        Self::TargetTooLong,
        Self::Version,
        Self::TransferCoding,
        Self::Connect,
        Self::Timeout,
        Self::Http2,
        Self::Http3,
    ];

    /// The position in [`Self::ALL`].
    pub(crate) fn index(self) -> usize {
        self as usize
    }

    /// The metric label value.
    pub(crate) fn label(self) -> &'static str {
        match self {
            Self::MalformedHead => "malformed_head",
            Self::MalformedBody => "malformed_body",
            Self::BodyTooLarge => "body_too_large",
            Self::HeadTooLarge => "head_too_large",
            Self::TargetTooLong => "target_too_long",
            Self::Version => "version",
            Self::TransferCoding => "transfer_coding",
            Self::Connect => "connect",
            Self::Timeout => "timeout",
            Self::Http2 => "http2",
            Self::Http3 => "http3",
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_reject_reason_is_listed_at_its_index() {
        for (index, reason) in RejectReason::ALL.iter().enumerate() {
            assert_eq!(reason.index(), index);
        }
    }
}
