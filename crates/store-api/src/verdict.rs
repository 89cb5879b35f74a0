//! What an error says about the write that met it: Skein's words beside etcd's.
//!
//! Owns the metadata `skein-proposed`, the text that opens a refusal, and the reading of transport
//! errors. Never decides what a caller does with the answer.

use std::error::Error;

use tonic::metadata::MetadataValue;
use tonic::{ConnectError, Status};

/// How the text of every refusal by admission begins; its gRPC code is `InvalidArgument`.
pub const CONFIG_REFUSED: &str = "skein: config refused";

/// The gRPC metadata of an error that tells whether the write was proposed.
pub const PROPOSED_KEY: &str = "skein-proposed";

/// Whether the write behind an error was proposed.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Proposed {
    /// Surely not, now or ever: it may be tried elsewhere.
    No,
    /// Perhaps: it may be committed, now or later.
    Unknown,
}

impl Proposed {
    /// Says so in the status.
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

    /// What the status says, if it says anything.
    pub fn of(status: &Status) -> Option<Self> {
        match status.metadata().get(PROPOSED_KEY)?.to_str() {
            Ok("no") => Some(Self::No),
            Ok("unknown") => Some(Self::Unknown),
            _ => None,
        }
    }
}

/// True if the status was made on this side because nobody looked at the request: there was no
/// connection, it closed while the request still waited for its turn, or the other side said so, as a
/// server does that stops (RFC 9113, 8.7). False means "perhaps".
pub fn never_processed(status: &Status) -> bool {
    let mut cause = status.source();
    while let Some(error) = cause {
        if error.is::<ConnectError>() {
            return true;
        }
        // hyper's word for a request that it gives back unsent.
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

/// What a server says of requests that it did not process. Of those on a connection that it ends,
/// only the ones behind the last that it processed end like this.
fn is_refusal(error: &h2::Error) -> bool {
    error.is_remote() && (error.is_go_away() || error.reason() == Some(h2::Reason::REFUSED_STREAM))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_word_survives_the_wire_and_silence_stays_silence() {
        for proposed in [Proposed::No, Proposed::Unknown] {
            let status = proposed.mark(crate::errors::no_leader());
            let (parts, ()) = status.into_http::<()>().into_parts();
            let read = Status::from_header_map(&parts.headers).expect("a status");
            assert_eq!(Proposed::of(&read), Some(proposed));
        }
        assert_eq!(Proposed::of(&crate::errors::no_leader()), None);
    }

    #[test]
    fn an_answer_was_sent_for() {
        assert!(!never_processed(&Status::unavailable("connection refused")));
    }
}
