//! The stages of a key rotation, for both the CA's root and the gossip key.
//!
//! A new key is accepted everywhere before it is used, and the old one is accepted until it is no
//! longer used. So nodes that are one stage apart still understand each other. The state is in the
//! store, where any leader can continue it.

use control_api::identity as api;
use serde::{Deserialize, Serialize};

/// The shortest time that an old key is still accepted: long enough for every node to renew.
const RETIRING_SECONDS_MIN: u64 = 5;
/// A stage that began further in the future than this was dated by a wrong clock.
const CLOCK_SKEW_SECONDS_MAX: u64 = 60;

/// The stage of a rotation.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum Stage {
    /// There is one key.
    Stable,
    /// The new key is accepted, and the old one is still used.
    Introducing,
    /// The new key is used, and the old one is still accepted.
    Retiring,
}

/// How soon the old key is dropped.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum Pace {
    /// Once everything that it signed has expired.
    Gradual,
    /// Within seconds, because it may be in the wrong hands.
    Immediate,
}

/// How long the stages last for one kind of key.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Timing {
    /// How long a new key is accepted before it is used.
    pub(crate) introducing_seconds: u64,
    /// How long a gradual rotation still accepts the old key.
    pub(crate) overlap_seconds: u64,
}

/// The progress of the rotations of one key.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Rotation {
    generation: u64,
    stage: Stage,
    since: u64,
    pace: Pace,
    requested: Option<Pace>,
}

impl Rotation {
    pub(crate) fn new(now: u64) -> Self {
        Self {
            generation: 1,
            stage: Stage::Stable,
            since: now,
            pace: Pace::Gradual,
            requested: None,
        }
    }

    /// The number of the key in use. The first is 1.
    pub fn generation(&self) -> u64 {
        self.generation
    }

    /// The current stage.
    pub fn stage(&self) -> Stage {
        self.stage
    }

    /// The state for `CaStatus`.
    pub fn status(&self) -> api::RotationStatus {
        let stage = match self.stage {
            Stage::Stable => api::RotationStage::Stable,
            Stage::Introducing => api::RotationStage::Introducing,
            Stage::Retiring => api::RotationStage::Retiring,
        };
        api::RotationStatus {
            generation: self.generation,
            stage: stage.into(),
            since: self.since,
            pending: self.requested.is_some(),
            oldest_generation: self.generation - u64::from(self.stage == Stage::Retiring),
        }
    }

    /// Requests a key that does not exist yet, and returns its generation. A rotation in progress
    /// does not count, because a node that is being removed already has its new key.
    pub(crate) fn request(&mut self, pace: Pace) -> u64 {
        self.requested = self.requested.max(Some(pace));
        if pace == Pace::Immediate {
            self.pace = pace;
        }
        self.generation + 1 + u64::from(self.stage == Stage::Introducing)
    }

    /// Whether the next stage should begin.
    pub(crate) fn is_due(&self, timing: Timing, now: u64) -> bool {
        let duration = match (self.stage, self.pace) {
            (Stage::Stable, _) => return self.requested.is_some(),
            (Stage::Introducing, _) => timing.introducing_seconds,
            (Stage::Retiring, Pace::Immediate) => RETIRING_SECONDS_MIN,
            (Stage::Retiring, Pace::Gradual) => timing.overlap_seconds.max(RETIRING_SECONDS_MIN),
        };
        now >= self.since.saturating_add(duration) || now + CLOCK_SKEW_SECONDS_MAX < self.since
    }

    /// Begins the next stage, and returns it.
    pub(crate) fn advance(&mut self, now: u64) -> Stage {
        self.since = now;
        self.stage = match self.stage {
            Stage::Stable => {
                self.pace = self.requested.take().unwrap_or(Pace::Gradual);
                Stage::Introducing
            }
            Stage::Introducing => {
                self.generation += 1;
                Stage::Retiring
            }
            Stage::Retiring => Stage::Stable,
        };
        self.stage
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    const OVERLAP: u64 = 1000;
    const TIMING: Timing = Timing {
        introducing_seconds: 3,
        overlap_seconds: OVERLAP,
    };

    /// Runs the leader until only keys from `generation` on are accepted. Returns the time.
    fn run_until(rotation: &mut Rotation, generation: u64, start: u64) -> u64 {
        let done = (start..start + 3 * OVERLAP).find(|now| {
            if rotation.is_due(TIMING, *now) {
                rotation.advance(*now);
            }
            rotation.status().oldest_generation >= generation
        });
        done.expect("the rotation completes")
    }

    #[test]
    fn the_pace_decides_when_the_old_key_is_dropped() {
        let mut rotation = Rotation::new(0);
        assert!(!rotation.is_due(TIMING, u64::MAX));
        assert_eq!(rotation.request(Pace::Immediate), 2);
        assert_eq!(run_until(&mut rotation, 2, 0), 8);
        assert_eq!(rotation.request(Pace::Gradual), 3);
        assert_eq!(run_until(&mut rotation, 3, 100), 103 + OVERLAP);
    }

    #[test]
    fn a_stage_dated_by_a_wrong_clock_does_not_stall() {
        let mut rotation = Rotation::new(0);
        rotation.advance(1_000_000);
        assert!(!rotation.is_due(TIMING, 999_990));
        assert!(rotation.is_due(TIMING, 5));
    }

    proptest! {
        #[test]
        fn an_immediate_request_drops_every_existing_key_within_seconds(
            steps in prop::collection::vec((0..6_u8, 0..OVERLAP), 0..30),
        ) {
            let mut rotation = Rotation::new(0);
            let (mut now, mut keys_created) = (0, 1);
            for (action, delay) in steps {
                now += delay;
                match action {
                    0 => _ = rotation.request(Pace::Gradual),
                    1 => _ = rotation.request(Pace::Immediate),
                    _ if rotation.is_due(TIMING, now) => {
                        keys_created += u64::from(rotation.advance(now) == Stage::Introducing);
                    }
                    _ => {}
                }
            }
            let generation = rotation.request(Pace::Immediate);
            prop_assert_eq!(generation, keys_created + 1);
            // A later, gradual request does not slow it down.
            rotation.request(Pace::Gradual);
            prop_assert!(run_until(&mut rotation, generation, now) <= now + 17);
        }
    }
}
