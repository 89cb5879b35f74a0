//! Deliberately planted bugs, which verify that `jepsen/` detects them.
//!
//! Without the feature `planted-bugs`, which no release enables, [`is`] is constant `false` and the
//! compiler removes the bugs.

/// The environment variable that selects a bug. A binary built without the feature does not contain
/// this string.
pub const VARIABLE: &str = "SKEIN_PLANTED_BUG";

/// The available bugs. Each is planted where such a mistake would be made.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Bug {
    /// The WAL acknowledges a batch as durable, but syncs only occasionally.
    AckBeforeSync,
    /// A vote is not persisted, so a restart forgets it.
    ForgottenVote,
    /// The backend and snapshots record an applied index that is one too low, so a restart applies
    /// the last entry again.
    AppliedTwice,
    /// The log is purged before the snapshot that covers it is durable.
    EarlyPurge,
    /// A follower serves linearizable reads locally, without consulting the leader.
    StaleFollower,
    /// A leader serves linearizable reads without confirming its leadership.
    StaleLeader,
    /// A resumed watch misses its first revision.
    LostEvent,
    /// A new leader advances the lease clock by a second that has not elapsed.
    ShortLease,
    /// Of a transaction that changes the config, only the first change is applied.
    HalfConfig,
}

impl Bug {
    /// All bugs.
    pub const ALL: [Self; 9] = [
        Self::AckBeforeSync,
        Self::ForgottenVote,
        Self::AppliedTwice,
        Self::EarlyPurge,
        Self::StaleFollower,
        Self::StaleLeader,
        Self::LostEvent,
        Self::ShortLease,
        Self::HalfConfig,
    ];

    /// The value of [`VARIABLE`] that selects this bug.
    pub const fn name(self) -> &'static str {
        match self {
            Self::AckBeforeSync => "ack-before-sync",
            Self::ForgottenVote => "forgotten-vote",
            Self::AppliedTwice => "applied-twice",
            Self::EarlyPurge => "early-purge",
            Self::StaleFollower => "stale-follower",
            Self::StaleLeader => "stale-leader",
            Self::LostEvent => "lost-event",
            Self::ShortLease => "short-lease",
            Self::HalfConfig => "half-config",
        }
    }
}

/// Whether the bug is enabled in this process.
#[cfg(not(feature = "planted-bugs"))]
#[inline]
pub const fn is(_: Bug) -> bool {
    false
}

/// Whether the bug is enabled in this process.
///
/// # Panics
/// If [`VARIABLE`] is set to an unknown name, because a run without the intended bug would prove
/// nothing.
#[cfg(feature = "planted-bugs")]
pub fn is(bug: Bug) -> bool {
    use std::sync::LazyLock;

    static SELECTED: LazyLock<Option<Bug>> = LazyLock::new(|| {
        let name = std::env::var(VARIABLE).ok()?;
        let found = Bug::ALL.into_iter().find(|bug| bug.name() == name);
        Some(found.unwrap_or_else(|| panic!("{VARIABLE}={name}: there is no such bug")))
    });
    *SELECTED == Some(bug)
}
