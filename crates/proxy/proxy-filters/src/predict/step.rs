//! What one filter would do with a sampled request.

/// The predicted decision of one filter.
#[derive(Debug, Clone, Copy, PartialEq)]
pub enum Step {
    /// It continues.
    Pass,
    /// It depends on something that is not sampled.
    Unknown,
    /// It sends a successful reply.
    Reply,
    /// It rejects the request.
    Deny {
        /// The status of the reply.
        status: u16,
        /// Reads well before the filter's name, such as `denied by`.
        reason: &'static str,
    },
    /// It replies with this status to this share of the requests.
    Abort(u16, f64),
}

impl Step {
    pub(super) fn deny(status: u16, reason: &'static str) -> Self {
        Self::Deny { status, reason }
    }
}
