//! Bugs planted on purpose, to see whether `jepsen/` finds them.
//!
//! Owns their names, and the answer to whether this process has one. Without the feature `planted-bugs`,
//! which no release has, that answer is a constant no, and the compiler leaves the bugs out.

/// Names the bug of a process, in its environment. A program that was built without the feature does not
/// contain this text.
pub const VARIABLE: &str = "SKEIN_PLANTED_BUG";

/// What can be wrong. Each is planted where such a mistake would be made.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Bug {
    /// The log says that a batch is durable, and syncs only now and then.
    AckBeforeSync,
    /// A vote is not written down, so a restart forgets it.
    ForgottenVote,
    /// Rows and snapshots are stored as if they lacked the last entry that they hold, so a restart applies
    /// it again.
    AppliedTwice,
    /// The log lets go of entries when the snapshot that holds them does not survive a crash yet.
    EarlyPurge,
    /// A follower answers linearizable reads from what it has, without asking the leader.
    StaleFollower,
    /// A leader answers them without asking whether it still leads.
    StaleLeader,
    /// A watcher that returns misses the first revision after what it has seen.
    LostEvent,
    /// A new leader begins with a second of lease time that nobody measured.
    ShortLease,
    /// Of a transaction that changes the config, only the first change is applied.
    HalfConfig,
}

impl Bug {
    /// All of them.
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

    /// What [`VARIABLE`] calls it.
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

/// Whether this process has this bug.
#[cfg(not(feature = "planted-bugs"))]
#[inline]
pub const fn is(_: Bug) -> bool {
    false
}

/// Whether this process has this bug.
///
/// # Panics
/// When [`VARIABLE`] names none: a run without the bug that was meant would prove nothing.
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
