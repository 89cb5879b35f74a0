//! Passes the timeouts of this node's probes to the workers, for the requests that wait at those endpoints.

use std::collections::VecDeque;

use mesh_health::EndpointKey;
use parking_lot::Mutex;
use tokio::time::Instant;

/// More than the checks in flight can add between two ticks of a worker. The oldest is dropped for a new
/// one.
const KEPT_MAX: usize = 1024;

/// The node's latest probe timeouts.
#[derive(Debug, Default)]
pub(crate) struct ProbeTimeouts(Mutex<Log>);

#[derive(Debug, Default)]
struct Log {
    latest: VecDeque<ProbeTimeout>,
    /// How many there have ever been.
    count: u64,
}

#[derive(Debug, Clone)]
pub(crate) struct ProbeTimeout {
    pub(crate) endpoint: EndpointKey,
    pub(crate) at: Instant,
}

impl ProbeTimeouts {
    pub(crate) fn add(&self, endpoint: EndpointKey) {
        let (mut log, at) = (self.0.lock(), Instant::now());
        if log.latest.len() == KEPT_MAX {
            log.latest.pop_front();
        }
        log.latest.push_back(ProbeTimeout { endpoint, at });
        log.count += 1;
    }

    /// The timeouts after the first `seen`, oldest first. Advances `seen` past them.
    pub(crate) fn take_new(&self, seen: &mut u64) -> Vec<ProbeTimeout> {
        let log = self.0.lock();
        let new = log.count - std::mem::replace(seen, log.count);
        let first = log.latest.len().saturating_sub(new as usize);
        log.latest.range(first..).cloned().collect()
    }
}
