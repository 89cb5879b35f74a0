//! Why a token is rejected, and the response for it (RFC 6750, 3).

use crate::api::reply::Reply;
use crate::credentials::{challenge, unauthorized, unavailable};

/// Why a request is rejected. `provider` is a position in the filter's providers.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Rejection {
    Missing,
    Conflicting,
    Malformed,
    UnsupportedAlgorithm,
    UnsupportedExtension,
    WrongIssuer,
    NoKeys { provider: usize },
    UnknownKey { provider: usize },
    WrongAlgorithm,
    InvalidSignature,
    WrongAudience,
    NoExpiration,
    Expired,
    NotYetValid,
}

impl Rejection {
    pub(super) fn reply(self, realm: &str) -> Box<Reply> {
        let rule = self.rule();
        let error = match self {
            Self::NoKeys { .. } => return unavailable(rule),
            Self::Missing => {
                return unauthorized(rule, rule, challenge("Bearer", &[("realm", realm)]));
            }
            Self::Conflicting => "invalid_request",
            _ => "invalid_token",
        };
        let parameters = [
            ("realm", realm),
            ("error", error),
            ("error_description", rule),
        ];
        unauthorized(rule, rule, challenge("Bearer", &parameters))
    }

    pub(super) fn rule(self) -> &'static str {
        match self {
            Self::Missing => "missing token",
            Self::Conflicting => "conflicting credentials",
            Self::Malformed => "malformed token",
            Self::UnsupportedAlgorithm => "unsupported algorithm",
            Self::UnsupportedExtension => "unsupported critical header",
            Self::WrongIssuer => "issuer not allowed",
            Self::NoKeys { .. } => "no keys available",
            Self::UnknownKey { .. } => "unknown key",
            Self::WrongAlgorithm => "algorithm does not fit the key",
            Self::InvalidSignature => "invalid signature",
            Self::WrongAudience => "audience not allowed",
            Self::NoExpiration => "missing expiration",
            Self::Expired => "token expired",
            Self::NotYetValid => "token not yet valid",
        }
    }
}
