//! Why a call was refused, and whether a failed write was proposed and so is safe to retry.
//!
//! Skein adds the metadata `skein-refusal` and `skein-proposed` to its errors. This module writes and
//! reads them, and classifies transport errors.

use std::error::Error;

use model::reason::Reason;
use tonic::metadata::MetadataValue;
use tonic::{ConnectError, Status};

/// The prefix of every message with which admission rejects a change. The code is
/// `InvalidArgument`.
pub const CONFIG_REFUSED: &str = "skein: config refused";

/// The request metadata with which a put or a transaction asks for [`Reason::BreaksDocument`], which
/// etcd's clients do not get. Its value is ignored.
pub const CHECK_DOCUMENTS_KEY: &str = "skein-check-documents";

/// The gRPC metadata key with the code of a refusal's reason.
pub const REFUSAL_KEY: &str = "skein-refusal";

/// Adds `reason` to the metadata of `status`.
#[must_use]
pub fn with_reason(reason: Reason, mut status: Status) -> Status {
    let code = MetadataValue::from_static(reason.code());
    status.metadata_mut().insert(REFUSAL_KEY, code);
    status
}

/// The code in the metadata of `status`, for a message that passes it on. Empty if it has none.
pub fn reason_code(status: &Status) -> &str {
    let value = status.metadata().get(REFUSAL_KEY);
    value.and_then(|it| it.to_str().ok()).unwrap_or_default()
}

/// Why the server refused the call, if it gave a reason that this release knows.
pub fn reason_of(status: &Status) -> Option<Reason> {
    Reason::decode(reason_code(status), status.message())
}

/// The gRPC metadata key that states whether a failed write was proposed.
pub const PROPOSED_KEY: &str = "skein-proposed";

/// Whether a failed write was proposed.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Proposed {
    /// The write was not proposed and never will be. It is safe to retry on another node.
    No,
    /// The write may have been proposed, and may be committed now or later.
    Unknown,
}

impl Proposed {
    /// Adds this value to the metadata of `status`.
    #[must_use]
    pub fn mark(self, mut status: Status) -> Status {
        let value = match self {
            Self::No => "no",
            Self::Unknown => "unknown",
        };
        status
            .metadata_mut()
            .insert(PROPOSED_KEY, MetadataValue::from_static(value));
        status
    }

    /// Reads the value from the metadata of `status`, if it has one.
    pub fn of(status: &Status) -> Option<Self> {
        match status.metadata().get(PROPOSED_KEY)?.to_str() {
            Ok("no") => Some(Self::No),
            Ok("unknown") => Some(Self::Unknown),
            _ => None,
        }
    }
}

/// Whether `status` is a transport error that proves the server never processed the request: the
/// connection failed, it closed before the request was sent, or the server refused the stream, as
/// it does when it shuts down (RFC 9113, 8.7). False means that the request may have been
/// processed.
pub fn never_processed(status: &Status) -> bool {
    let mut cause = status.source();
    while let Some(error) = cause {
        if error.is::<ConnectError>() {
            return true;
        }
        // hyper reports a request that it never sent as canceled.
        if error
            .downcast_ref::<hyper::Error>()
            .is_some_and(hyper::Error::is_canceled)
        {
            return true;
        }
        if error.downcast_ref().is_some_and(is_refusal) {
            return true;
        }
        cause = error.source();
    }
    false
}

/// Whether the server reported that it did not process the request. After a GOAWAY, h2 returns this
/// error only for streams beyond the last one that the server processed.
fn is_refusal(error: &h2::Error) -> bool {
    error.is_remote() && (error.is_go_away() || error.reason() == Some(h2::Reason::REFUSED_STREAM))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn proposed_survives_encoding_and_is_absent_by_default() {
        for proposed in [Proposed::No, Proposed::Unknown] {
            let status = proposed.mark(crate::errors::no_leader());
            let (parts, ()) = status.into_http::<()>().into_parts();
            let read = Status::from_header_map(&parts.headers).expect("a status");
            assert_eq!(Proposed::of(&read), Some(proposed));
        }
        assert_eq!(Proposed::of(&crate::errors::no_leader()), None);
    }

    #[test]
    fn a_reason_survives_encoding_and_is_absent_by_default() {
        let status = with_reason(Reason::KeyPolicy, Status::invalid_argument("any text"));
        let (parts, ()) = status.into_http::<()>().into_parts();
        let read = Status::from_header_map(&parts.headers).expect("a status");
        assert_eq!(reason_of(&read), Some(Reason::KeyPolicy));
        assert_eq!(reason_of(&crate::errors::no_leader()), None);
    }

    #[test]
    fn a_status_from_the_server_counts_as_processed() {
        assert!(!never_processed(&Status::unavailable("connection refused")));
    }
}
