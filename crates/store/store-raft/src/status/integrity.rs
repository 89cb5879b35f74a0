//! The corruption check's result, which the other modules consult before they use the state.

/// The result of the corruption check for this member.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Integrity {
    /// Set while this member's state differs from the majority's: a message with the finding and
    /// the next step. No request is served from the state while this is set.
    pub corruption: Option<String>,
    /// Set while the members differ and no majority agrees: a message with the finding and the
    /// remedy.
    pub no_majority: Option<String>,
    /// The last log index at which this member's state matched the majority's, or 0 for none yet.
    pub verified_index: u64,
    /// When that was verified, in Unix seconds, or 0 for never since the store started.
    pub verified_unix: u64,
    /// How many times this member's state has been repaired since the store started.
    pub repairs: u64,
}
