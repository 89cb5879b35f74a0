//! Decides whether a seed's reject means that this node has the wrong key.

use std::time::{Duration, Instant};

/// A reject is reported if no peer with our key is heard from within this many intervals.
const REJECT_INTERVALS: u32 = 3;

/// A seed rejected this node's key before any peer accepted it.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error(
    "{seed} does not know the gossip key of this node; use the same --gossip-key-file on every \
     node"
)]
pub struct WrongKeyError {
    /// The seed as it was given.
    pub seed: String,
}

/// The first reject, with its time.
#[derive(Debug, Default)]
pub(super) struct Rejects(Option<(WrongKeyError, Instant)>);

impl Rejects {
    pub(super) fn record(&mut self, seed: &str, now: Instant) {
        let seed = seed.to_owned();
        self.0.get_or_insert((WrongKeyError { seed }, now));
    }

    /// The error, once other seeds have had time to respond: a key rotation may be in progress.
    pub(super) fn confirmed(&self, interval: Duration, now: Instant) -> Option<WrongKeyError> {
        let (error, at) = self.0.as_ref()?;
        (now - *at >= interval * REJECT_INTERVALS).then(|| error.clone())
    }
}
