//! The metadata with which a client has a write applied exactly once.
//!
//! 1. A server that supports ids sends [`POSITION_KEY`] in its response to a health check.
//! 2. The client sends that position and a random number as [`ID_KEY`] with its write.
//! 3. If it gets no response, it repeats the call on any such server, with [`WriteId::settles`] set.
//!    That never writes. It returns the first attempt's response, or else [`cancelled`].

use std::fmt;
use std::str::FromStr;

use model::reason::Reason;
use tonic::Status;

use crate::verdict::{Proposed, with_reason};

/// The response metadata with the server's position in the log, in decimal.
pub const POSITION_KEY: &str = "skein-position";
/// The request metadata with a [`WriteId`].
pub const ID_KEY: &str = "skein-write-id";

const SETTLE: &str = "-settle";

/// Identifies one write, as `POSITION-NONCE` or `POSITION-NONCE-settle`.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct WriteId {
    /// A position that a server had reached before the write was first sent. It gives the id's age.
    pub position: u64,
    /// A random number.
    pub nonce: u64,
    /// The call asks for the write's response, and cancels the write unless it has been applied.
    pub settles: bool,
}

impl fmt::Display for WriteId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let suffix = if self.settles { SETTLE } else { "" };
        write!(f, "{}-{}{suffix}", self.position, self.nonce)
    }
}

impl FromStr for WriteId {
    type Err = Status;

    fn from_str(text: &str) -> Result<Self, Status> {
        let settled = text.strip_suffix(SETTLE);
        let id = settled
            .unwrap_or(text)
            .split_once('-')
            .and_then(|(position, nonce)| {
                Some(Self {
                    position: position.parse().ok()?,
                    nonce: nonce.parse().ok()?,
                    settles: settled.is_some(),
                })
            });
        id.ok_or_else(|| {
            Proposed::No.mark(Status::invalid_argument(format!(
                "skein: {ID_KEY} must be POSITION-NONCE, with two decimal numbers"
            )))
        })
    }
}

/// The write has not been applied, and never will be. It is safe to send it with a new id.
pub fn cancelled() -> Status {
    let message = "skein: the write with this id was cancelled before it was applied";
    with_reason(Reason::WriteCancelled, Status::aborted(message))
}

/// This call changed nothing, but the store cannot know whether an earlier one with its id did.
pub fn expired() -> Status {
    let message = "skein: the write's id is too old to be remembered";
    with_reason(Reason::IdExpired, Status::failed_precondition(message))
}

/// The write has been applied, but its response is lost.
pub fn too_large() -> Status {
    Status::data_loss("skein: the write was applied, but its response was too large to keep")
}
