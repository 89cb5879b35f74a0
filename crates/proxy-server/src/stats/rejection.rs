//! Why a client's request was refused before anybody looked where it goes.
//!
//! Owns the words of the metric. Never decides what is refused.

use crate::protocol::http1::HeadError;

/// What was wrong with a request.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum RejectReason {
    /// The head is no HTTP/1, or could be understood in two ways.
    MalformedHead,
    /// The body is framed wrongly.
    MalformedBody,
    /// The body is longer than the route takes.
    BodyTooLarge,
    /// The head has too many bytes or fields.
    HeadTooLarge,
    /// The target is too long.
    TargetTooLong,
    /// Another version than HTTP/1.0 and HTTP/1.1.
    Version,
    /// A transfer coding other than chunked.
    TransferCoding,
    /// CONNECT.
    Connect,
    /// It did not arrive in time.
    Timeout,
    /// The client broke the rules of HTTP/2, which ended its connection.
    Http2,
}

impl RejectReason {
    /// All of them, in the order of [`RejectReason::index`].
    pub(crate) const ALL: [Self; 10] = [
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
    ];

    /// What a refused head is counted as.
    pub(crate) fn of_head(error: HeadError) -> Self {
        match error {
            HeadError::Malformed(_) => Self::MalformedHead,
            HeadError::TooLarge => Self::HeadTooLarge,
            HeadError::TargetTooLong => Self::TargetTooLong,
            HeadError::Version => Self::Version,
            HeadError::TransferCoding => Self::TransferCoding,
        }
    }

    /// Its place in [`RejectReason::ALL`].
    pub(crate) fn index(self) -> usize {
        self as usize
    }

    /// The value of the metric's label.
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
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_refusal_is_listed_at_its_index() {
        for (index, refusal) in RejectReason::ALL.iter().enumerate() {
            assert_eq!(refusal.index(), index);
        }
    }
}
