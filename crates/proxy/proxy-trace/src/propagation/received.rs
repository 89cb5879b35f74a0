//! What the trace headers of any format contain.

/// The content of valid trace headers.
#[derive(Debug, Clone, Copy, Default)]
pub(super) struct Received {
    pub(super) parent: Option<Parent>,
    /// `None` leaves sampling to the receiver.
    pub(super) decision: Option<Decision>,
    /// W3C's flag that the trace id is random.
    pub(super) is_random: bool,
}

/// The client's span.
#[derive(Debug, Clone, Copy)]
pub(super) struct Parent {
    pub(super) trace_id: u128,
    pub(super) span_id: u64,
}

/// A sampling decision, in B3's terms.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Decision {
    Deny,
    Accept,
    /// Accept, and bypass any sampling by the collector.
    Debug,
}
