//! Decides whether each voter works. The status, the failure tolerance, `doctor`, `--can-stop` and
//! the dashboard all show the result of [`judge`].
//!
//! The result never reaches Raft, so it moves no leadership and removes no member.

use std::fmt;

use crate::report::Crashes;

/// The restarts without a clean stop, within [`crate::report::CRASH_WINDOW`], that are a problem.
pub(crate) const CRASHES_MIN: usize = 5;
/// A voter that keeps crashing counts again once it has run for this many of its intervals between
/// crashes, and at least for this long.
const STABLE_INTERVALS: u64 = 2;
const STABLE_SECS_MIN: u64 = 60;

/// Whether a voter works, or else why not. It is displayed as a clause about the voter.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub enum VoterState {
    /// It counts towards the failure tolerance.
    #[default]
    Working,
    /// It has failed or left.
    Down,
    /// Nothing is known against it, but the judging server has no quorum to confirm that it works.
    NoQuorum,
    /// It runs, but its store has stopped, or it is leaving.
    Absent,
    /// Its current process is not in Raft yet. The reason is its own.
    Starting(String),
    /// There is no recent evidence either way, as just after an election.
    Unconfirmed,
    /// It does not acknowledge the leader's calls.
    Silent,
    /// Its log is behind, or it has stalled.
    Lagging,
    /// Its state differs from the majority's.
    Corrupt,
    /// Its calls to this other voter fail.
    CannotReach(String),
    /// This other voter's calls to it fail.
    UnreachableFrom(String),
    /// No node reaches its client port.
    ClientPortBlocked,
    /// Its data directory has no space for its next files, or cannot be written.
    DiskFull,
    /// It works at this moment, but may crash again while another voter is stopped.
    Crashing {
        /// How long its current process has run.
        uptime_secs: u64,
        /// The uptime from which it counts again.
        needed_secs: u64,
    },
    /// It has just failed to send a report, for this reason. Nothing else is known against it.
    Unresponsive(String),
}

/// What is known about one voter. The default has nothing against it.
#[derive(Debug, Clone, Default)]
pub struct Evidence {
    /// Its name.
    pub name: String,
    /// Whether it is neither heard from nor reached.
    pub is_down: bool,
    /// Whether it has announced that its store has stopped, or that it is leaving.
    pub is_absent: bool,
    /// Why its current process is not in Raft yet.
    pub startup: Option<String>,
    /// Raft's judgement, which for a few seconds may rest on the voter's previous process.
    pub raft: VoterState,
    /// Whether its client port was blocked when it was last dialed.
    pub is_client_port_blocked: bool,
    /// Whether its data directory was full when it was last measured.
    pub is_disk_full: bool,
    /// Its recent crashes.
    pub crashes: Option<Crashes>,
    /// `None` unless it has just been asked.
    pub fresh: Option<Fresh>,
}

/// The result of asking a voter, which may be newer than gossip and Raft's judgement.
#[derive(Debug, Clone)]
pub enum Fresh {
    /// It sent no report, for this reason.
    Missing(String),
    /// Its current process takes no part in Raft.
    OutOfRaft,
    /// It is in Raft.
    InRaft {
        /// The servers whose peer ports it failed to dial.
        unreached: Vec<String>,
    },
}

/// The state of each of `voters`, in their order.
pub fn judge(voters: &[Evidence]) -> Vec<VoterState> {
    let mut states = Vec::from_iter(voters.iter().map(Evidence::own_state));
    // The leader may be the next to fail, so the working voters must all reach each other.
    while let Some((index, state)) = most_disconnected(voters, &states) {
        states[index] = state;
    }
    states
}

/// The working voter with the most broken links to the others. Of two, it is the one that dialed.
fn most_disconnected(voters: &[Evidence], states: &[VoterState]) -> Option<(usize, VoterState)> {
    let working = || (voters.iter().enumerate()).filter(|(index, _)| states[*index].is_working());
    let ranked = working().filter_map(|(index, voter)| {
        let others = || working().map(|(_, other)| other);
        let broken =
            others().filter(|other| voter.fails_to_dial(other) || other.fails_to_dial(voter));
        let unreached = others().find(|other| voter.fails_to_dial(other));
        let state = match unreached {
            Some(other) => VoterState::CannotReach(other.name.clone()),
            None => {
                let dialer = others().find(|other| other.fails_to_dial(voter))?;
                VoterState::UnreachableFrom(dialer.name.clone())
            }
        };
        Some(((broken.count(), unreached.is_some()), index, state))
    });
    let (_, index, state) = ranked.max_by_key(|(rank, ..)| *rank)?;
    Some((index, state))
}

impl Evidence {
    /// The state without regard to the voter's fresh dials.
    fn own_state(&self) -> VoterState {
        if self.is_down {
            return VoterState::Down;
        }
        if let Some(reason) = &self.startup {
            return VoterState::Starting(reason.clone());
        }
        let participation = match (&self.raft, &self.fresh) {
            (VoterState::NoQuorum, _) => None,
            (VoterState::Working, Some(Fresh::OutOfRaft)) => Some(VoterState::Absent),
            (VoterState::Working, _) if self.is_absent => Some(VoterState::Absent),
            (VoterState::Working, _) => None,
            (problem, _) => Some(problem.clone()),
        };
        participation
            .or_else(|| (self.is_client_port_blocked).then_some(VoterState::ClientPortBlocked))
            .or_else(|| self.is_disk_full.then_some(VoterState::DiskFull))
            .or_else(|| self.crash_loop())
            .unwrap_or_else(|| match (&self.raft, &self.fresh) {
                (VoterState::Working, Some(Fresh::Missing(reason))) => {
                    VoterState::Unresponsive(reason.clone())
                }
                (state, _) => state.clone(),
            })
    }

    fn crash_loop(&self) -> Option<VoterState> {
        let crashes = self.crashes.filter(|it| it.count >= CRASHES_MIN)?;
        let needed_secs =
            STABLE_SECS_MIN.max(crashes.interval_secs.saturating_mul(STABLE_INTERVALS));
        let uptime_secs = crashes.uptime_secs;
        (uptime_secs < needed_secs).then_some(VoterState::Crashing {
            uptime_secs,
            needed_secs,
        })
    }

    fn fails_to_dial(&self, other: &Self) -> bool {
        matches!(&self.fresh, Some(Fresh::InRaft { unreached }) if unreached.contains(&other.name))
    }
}

impl VoterState {
    /// Whether the voter counts towards the failure tolerance.
    pub fn is_working(&self) -> bool {
        *self == Self::Working
    }

    /// Whether something is known against the voter.
    pub fn is_faulty(&self) -> bool {
        !matches!(self, Self::Working | Self::NoQuorum)
    }
}

impl fmt::Display for VoterState {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Working => f.write_str("it works"),
            Self::Down => f.write_str("it is down"),
            Self::NoQuorum => f.write_str("no quorum confirms its health"),
            Self::Absent => f.write_str("it takes no part in Raft"),
            Self::Starting(reason) => f.write_str(reason),
            Self::Unconfirmed => f.write_str("its health is not confirmed yet"),
            Self::Silent => f.write_str("the leader cannot replicate to it"),
            Self::Lagging => f.write_str("its log is far behind the leader's, or has stalled"),
            Self::Corrupt => f.write_str("its state is corrupt"),
            Self::CannotReach(peer) => write!(f, "it cannot reach the peer port of {peer}"),
            Self::UnreachableFrom(peer) => write!(f, "{peer} cannot reach its peer port"),
            Self::ClientPortBlocked => f.write_str("no node reaches its client port"),
            Self::DiskFull => f.write_str("its data directory is full or cannot be written"),
            Self::Crashing {
                uptime_secs,
                needed_secs,
            } => write!(
                f,
                "it keeps crashing, and has run for only {uptime_secs} s of {needed_secs} s"
            ),
            Self::Unresponsive(reason) => write!(f, "it {reason}"),
        }
    }
}
