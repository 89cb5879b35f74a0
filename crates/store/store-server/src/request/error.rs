//! The error of one attempt to write, which decides whether the write can be retried.

use store_api::errors;
use store_api::verdict::Proposed;
use store_raft::{InvalidProposal, Leader, ProposeError};
use tonic::Status;

/// Why an attempt to write failed.
#[derive(Debug, Clone)]
pub(crate) enum WriteError {
    /// Certainly not proposed. Retry on the leader, which is given if it is known.
    NotLeader(Option<Leader>),
    /// The error for the client. Its metadata states whether the command was proposed.
    Final(Status),
}

impl From<ProposeError> for WriteError {
    fn from(error: ProposeError) -> Self {
        Self::Final(match error {
            ProposeError::NotLeader { leader } => return Self::NotLeader(leader),
            // The followers may be briefly slow, or about to elect another leader.
            ProposeError::NoQuorum => return Self::NotLeader(None),
            ProposeError::Overloaded => Proposed::No.mark(errors::too_many_requests()),
            ProposeError::Invalid(error) => invalid_proposal(error),
            ProposeError::NotProposed(text) => {
                Proposed::No.mark(Status::unavailable(format!("skein: {text}")))
            }
            ProposeError::OutcomeUnknown(text) => {
                tracing::debug!(text, "the outcome of a write is unknown");
                Proposed::Unknown.mark(errors::timeout())
            }
            ProposeError::Stopped => Proposed::No.mark(errors::stopped()),
        })
    }
}

/// The error for a command that no node can propose.
pub(crate) fn invalid_proposal(error: InvalidProposal) -> Status {
    Proposed::No.mark(match error {
        InvalidProposal::TooLarge(_) => errors::request_too_large(),
        InvalidProposal::TooDeep => Status::invalid_argument(format!("skein: {error}")),
    })
}
