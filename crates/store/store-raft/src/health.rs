//! The health of voters: which of them count towards the failure tolerance.
//!
//! A voter counts while the leader replicates to it, while it stores and applies entries
//! (`progress`), and while it and the other voters that count can call each other. The leader may be
//! the next to fail, and then any majority of them must be able to elect another.
//!
//! Members exchange observations with their probes (`evidence`). The leader's includes its verdicts,
//! so that all members report the same. A member without those applies the same rules (`judge`) to
//! the observations that it has.

pub(crate) mod clocks;
pub(crate) mod evidence;
pub(crate) mod judge;
pub(crate) mod progress;
#[cfg(test)]
mod tests;
