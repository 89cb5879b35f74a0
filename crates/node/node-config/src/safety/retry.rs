//! Lifts a quarantine while the other nodes run that version well, or after a while if nothing but
//! the death of the process speaks against it.
//!
//! A node cannot distinguish a crash from `kill -9`, so a quarantine may have hit a good version.

use std::sync::Arc;
use std::time::{Duration, Instant};

use mesh_gossip::{NodeState, Peers, Via};
use model::ConfigRevision;
use node_base::blocking;
use node_base::state::active_config::ActiveConfig;
use node_base::state::hold::{self, Failure, Hold, Quarantine};
use tokio::sync::watch;

use crate::safety::supervisor::ConfigSupervisor;

const POLL_INTERVAL: Duration = Duration::from_secs(1);
/// How long the other nodes must run a version before its first retry, if the process died.
const DELAY_AFTER_DEATH: Duration = Duration::from_secs(20);
/// The same if a worker failed, which points at the config more clearly.
const DELAY_AFTER_WORKER_FAILURE: Duration = Duration::from_secs(600);
/// How much longer a node waits after a death if the other nodes do not run the version.
const UNCONFIRMED_FACTOR: u32 = 3;
const DELAY_MAX: Duration = Duration::from_secs(6 * 3600);

/// The time that one quarantine has lasted.
#[derive(Debug, Clone, Copy)]
struct Waiting {
    quarantine: Quarantine,
    since: Instant,
    /// Since when most other nodes have run the version.
    confirmed_since: Option<Instant>,
}

impl Waiting {
    fn new(quarantine: Quarantine, since: Instant) -> Self {
        Self {
            quarantine,
            since,
            confirmed_since: None,
        }
    }

    /// Notes whether the other nodes run the version, and returns whether to retry it now.
    fn is_due(&mut self, is_confirmed: bool, now: Instant) -> bool {
        let earlier = self.confirmed_since.unwrap_or(now);
        self.confirmed_since = is_confirmed.then_some(earlier);
        let delay = delay(self.quarantine);
        let is_death = self.quarantine.failure == Failure::ProcessDied;
        (is_confirmed && now - earlier >= delay)
            || (is_death && now - self.since >= delay * UNCONFIRMED_FACTOR)
    }
}

/// Never returns.
pub async fn run(
    supervisor: Arc<ConfigSupervisor>,
    mut active: watch::Receiver<Arc<ActiveConfig>>,
    peers: watch::Receiver<Arc<Peers>>,
) {
    let mut waiting: Option<Waiting> = None;
    loop {
        let hold = active.borrow_and_update().hold;
        let Some(Hold::Quarantined(quarantine)) = hold else {
            waiting = None;
            if active.changed().await.is_err() {
                return std::future::pending().await;
            }
            continue;
        };
        let current = peers.borrow().clone();
        let known = current.alive().filter(|it| it.via != Via::Cell);
        let states: Vec<_> = known.map(|it| &it.metadata.state).collect();
        let now = Instant::now();
        waiting = waiting.filter(|it| it.quarantine == quarantine);
        let wait = waiting.get_or_insert_with(|| Waiting::new(quarantine, now));
        if wait.is_due(runs_well(&states, quarantine.revision), now) {
            waiting = None;
            let supervisor = Arc::clone(&supervisor);
            blocking::run(move || supervisor.lift(quarantine.revision)).await;
        }
        tokio::time::sleep(POLL_INTERVAL).await;
    }
}

/// Whether most of the other live nodes have applied `revision`, and kept it.
fn runs_well(peers: &[&NodeState], revision: ConfigRevision) -> bool {
    let running = peers
        .iter()
        .filter(|state| state.config_revision >= revision && hold::gossiped(state).is_none());
    2 * running.count() > peers.len()
}

/// Each failed retry quadruples the delay.
fn delay(quarantine: Quarantine) -> Duration {
    let first = match quarantine.failure {
        Failure::ProcessDied => DELAY_AFTER_DEATH,
        Failure::WorkerPanicked | Failure::WorkerHung => DELAY_AFTER_WORKER_FAILURE,
    };
    let factor = 4_u32.saturating_pow(quarantine.retries);
    first.saturating_mul(factor).min(DELAY_MAX)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_retry_needs_a_majority_of_the_other_nodes() {
        let at = |revision| NodeState {
            config_revision: ConfigRevision(revision),
            ..NodeState::default()
        };
        let five = ConfigRevision(5);
        let pinned = NodeState {
            refused: vec![Hold::Pinned(five).refusal(five)],
            ..at(5)
        };
        assert!(runs_well(&[&at(5), &at(6), &at(4)], five));
        assert!(!runs_well(&[&at(5), &at(4)], five));
        assert!(!runs_well(&[&pinned], five));
        assert!(!runs_well(&[], five));
    }

    #[test]
    fn without_other_nodes_only_a_death_is_retried() {
        let start = Instant::now();
        let is_due = |failure, is_confirmed, seconds| {
            let quarantine = Quarantine {
                revision: ConfigRevision(1),
                failure,
                retries: 0,
            };
            let mut waiting = Waiting::new(quarantine, start);
            assert!(!waiting.is_due(is_confirmed, start));
            waiting.is_due(is_confirmed, start + Duration::from_secs(seconds))
        };
        assert!(is_due(Failure::ProcessDied, true, 20));
        assert!(!is_due(Failure::ProcessDied, false, 59));
        assert!(is_due(Failure::ProcessDied, false, 60));
        assert!(is_due(Failure::WorkerHung, true, 600));
        assert!(!is_due(Failure::WorkerHung, false, 1_000_000));
    }

    #[test]
    fn the_delay_grows_up_to_its_limit() {
        let delays = [0, 1, 2, u32::MAX].map(|retries| {
            let quarantine = Quarantine {
                revision: ConfigRevision(1),
                failure: Failure::ProcessDied,
                retries,
            };
            delay(quarantine).as_secs()
        });
        assert_eq!(delays, [20, 80, 320, DELAY_MAX.as_secs()]);
    }
}
