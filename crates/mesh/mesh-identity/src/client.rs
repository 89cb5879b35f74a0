//! The client of the `Enrollment` service: joining with a token, and renewing a certificate.
//!
//! It presents no certificate, and verifies the server from a root that may be long retired.

mod enrollment;
mod error;
mod renewal;
mod roll_call;
mod servers;

pub use enrollment::{Applicant, Enrollment, Grant};
pub use error::{Error, Failure, FailureKind, NO_QUORUM_REFUSAL, REFUSAL_KEY, check_clock};
pub use renewal::{Renewal, renew_from, renew_from_restored, renew_on};
pub use roll_call::RollCall;
