//! The failure detector. Does no I/O and reads no clock.
//!
//! Heartbeats travel in digests, which take many datagrams in a large mesh, so packet loss leaves
//! long gaps between them. A timeout that outlasts those gaps would be slow. Instead, a peer whose
//! heartbeat has stalled is pinged directly, and is down only if it does not respond either.
//!
//! Time is counted in ticks, so a pause of this process does not count as a peer's silence.

/// The detector is advanced this many times per gossip interval.
pub(crate) const TICKS_PER_INTERVAL: u32 = 3;

/// A peer that has been silent for this many ticks is pinged at every tick.
const SUSPECT_TICKS: u32 = 3 * TICKS_PER_INTERVAL;

/// Up to this many nodes, a heartbeat reaches all of them within about one interval.
const SMALL_MESH_NODES: usize = 16;

/// The ticks of silence after which a peer is down. In a large mesh, a dead node's last heartbeat
/// arrives several intervals late, and the timeout is shorter to make up for that.
pub(crate) fn timeout_ticks(nodes: usize) -> u32 {
    let intervals = if nodes <= SMALL_MESH_NODES { 8 } else { 6 };
    intervals * TICKS_PER_INTERVAL
}

/// What is known about a peer at one tick.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Evidence {
    /// Its highest heartbeat, from any source.
    pub(crate) heartbeat: u64,
    /// Whether it has responded to a ping since the previous tick.
    pub(crate) pong: bool,
}

/// The detector's state for one incarnation of a peer, which starts as not alive.
#[derive(Debug, Default)]
pub(crate) struct Detector {
    heartbeat: u64,
    /// Ticks since the last new heartbeat or pong.
    silence: u32,
    /// New heartbeats since the last timeout.
    heartbeats: u32,
    alive: bool,
}

impl Detector {
    /// A peer that does not respond to pings needs this many heartbeats to count as alive. Fewer
    /// may be a dead node's last ones, which are still spreading.
    const HEARTBEATS_MIN: u32 = 3;

    pub(crate) fn is_alive(&self) -> bool {
        self.alive
    }

    /// Advances by one tick. Returns whether to ping the peer.
    pub(crate) fn tick(&mut self, evidence: Evidence, timeout_ticks: u32) -> bool {
        let is_new = evidence.heartbeat > self.heartbeat;
        self.heartbeat = self.heartbeat.max(evidence.heartbeat);
        self.heartbeats = self.heartbeats.saturating_add(u32::from(is_new));
        self.silence = if is_new || evidence.pong {
            0
        } else {
            self.silence.saturating_add(1)
        };
        if self.silence >= timeout_ticks {
            self.alive = false;
            self.heartbeats = 0;
            return false;
        }
        self.alive |= evidence.pong || self.heartbeats >= Self::HEARTBEATS_MIN;
        !self.alive || self.silence >= SUSPECT_TICKS
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    const TIMEOUT: u32 = 6 * TICKS_PER_INTERVAL;

    fn tick(detector: &mut Detector, heartbeat: u64, pong: bool) -> bool {
        detector.tick(Evidence { heartbeat, pong }, TIMEOUT)
    }

    #[test]
    fn a_silent_peer_is_pinged_until_it_is_down_and_a_late_heartbeat_does_not_revive_it() {
        let mut detector = Detector::default();
        assert!(tick(&mut detector, 5, false), "a new peer is pinged");
        assert!(!tick(&mut detector, 5, true));
        for silence in 1..TIMEOUT {
            assert_eq!(tick(&mut detector, 5, false), silence >= SUSPECT_TICKS);
            assert!(detector.is_alive());
        }
        assert!(!tick(&mut detector, 5, false));
        assert!(!detector.is_alive());

        assert!(tick(&mut detector, 6, false));
        assert!(!detector.is_alive());
        tick(&mut detector, 6, true);
        assert!(detector.is_alive());
    }

    #[test]
    fn a_peer_that_is_only_reachable_through_others_is_alive() {
        let mut detector = Detector::default();
        for heartbeat in 1..100 {
            tick(&mut detector, heartbeat, false);
            assert_eq!(detector.is_alive(), heartbeat >= 3);
        }
    }

    proptest! {
        #[test]
        fn one_pong_per_suspicion_keeps_a_peer_alive_without_heartbeats(
            losses in prop::collection::vec(0..TIMEOUT - SUSPECT_TICKS, 1..20),
        ) {
            let mut detector = Detector::default();
            tick(&mut detector, 1, true);
            for lost in losses {
                while !tick(&mut detector, 1, false) {
                    prop_assert!(detector.is_alive());
                }
                for _ in 0..lost {
                    prop_assert!(tick(&mut detector, 1, false));
                }
                tick(&mut detector, 1, true);
                prop_assert!(detector.is_alive());
            }
        }
    }
}
