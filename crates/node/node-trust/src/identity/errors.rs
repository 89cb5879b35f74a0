//! The errors of the identity services and guards. None of them follows a proposal.

use std::fmt::Display;

use mesh_identity::client::REFUSAL_KEY;
use store_api::verdict::Proposed;
use tonic::metadata::MetadataValue;
use tonic::{Code, Status};

pub(crate) fn error(code: Code, message: impl Display) -> Status {
    Proposed::No.mark(Status::new(code, format!("skein: {message}")))
}

pub(crate) fn invalid(message: impl Display) -> Status {
    error(Code::InvalidArgument, message)
}

pub(crate) fn refusal(code: Code, reason: &'static str, message: impl Display) -> Status {
    let mut status = error(code, message);
    let reason = MetadataValue::from_static(reason);
    status.metadata_mut().insert(REFUSAL_KEY, reason);
    status
}

/// The caller's identity does not exist any more. Clients take this as final.
pub(crate) fn removed() -> Status {
    let message = "this identity was removed from the mesh; with a new token, run `skein login` \
                   for a login, `skein join --rejoin` on an agent, and `skein join` on a server \
                   after moving its data directory aside";
    refusal(Code::PermissionDenied, "removed", message)
}

/// This server cannot serve the call now, and another one may.
pub(crate) fn not_ready() -> Status {
    error(
        Code::Unavailable,
        "this server has not caught up with its mesh yet",
    )
}
