//! Deliberately planted bugs, which verify that `jepsen/` and the regression tests detect them.
//!
//! Without this crate's features, which no release enables, [`is`] is constant `false` and the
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
    /// A member compares a leader's log with its own by the ids of the entries alone.
    ReusedLogIds,
    /// A new leader ignores the keep-alives that its predecessor acknowledged before they were durable.
    ForgottenRenewal,
    /// An applied write leaves no receipt, so a retry applies it again.
    LostReceipt,
    /// A leader that takes no calls stays, unless it reaches a majority of other voters.
    UnreachableLeader,
    /// A reverted candidate adopts a later vote for itself.
    ForgottenElection,
    /// A follower trusts a commit position from before its leader's term.
    InheritedCommit,
}

impl Bug {
    /// The bugs that the simulation must find.
    pub const SIMULATED: [Self; 8] = [
        Self::AckBeforeSync,
        Self::StaleFollower,
        Self::StaleLeader,
        Self::LostEvent,
        Self::ShortLease,
        Self::ReusedLogIds,
        Self::ForgottenRenewal,
        Self::LostReceipt,
    ];

    /// The bugs that runs with real processes must find.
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
            Self::ReusedLogIds => "reused-log-ids",
            Self::ForgottenRenewal => "forgotten-renewal",
            Self::LostReceipt => "lost-receipt",
            Self::UnreachableLeader => "unreachable-leader",
            Self::ForgottenElection => "forgotten-election",
            Self::InheritedCommit => "inherited-commit",
        }
    }
}

#[cfg(any(feature = "planted-bugs", feature = "simulation"))]
static SELECTED: std::sync::OnceLock<Option<Bug>> = std::sync::OnceLock::new();

/// Enables a bug in this process. Has no effect after the first call of [`is`].
#[cfg(feature = "simulation")]
pub fn enable(bug: Bug) {
    SELECTED.get_or_init(|| Some(bug));
}

/// Whether the bug is enabled in this process.
#[cfg(not(any(feature = "planted-bugs", feature = "simulation")))]
#[inline]
pub const fn is(_: Bug) -> bool {
    false
}

/// Whether the bug is enabled in this process.
///
/// # Panics
/// If [`VARIABLE`] is set to an unknown name, because a run without the intended bug would prove
/// nothing.
#[cfg(any(feature = "planted-bugs", feature = "simulation"))]
pub fn is(bug: Bug) -> bool {
    let selected = SELECTED.get_or_init(|| {
        #[cfg(feature = "planted-bugs")]
        if let Ok(name) = std::env::var(VARIABLE) {
            let found = Bug::ALL.into_iter().find(|bug| bug.name() == name);
            return Some(
                found.unwrap_or_else(|| panic!("{VARIABLE}={name}: there is no such bug")),
            );
        }
        None
    });
    *selected == Some(bug)
}
