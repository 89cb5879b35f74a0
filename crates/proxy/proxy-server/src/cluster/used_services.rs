//! The Services that this node uses.
//!
//! An agent of a large mesh holds only a sample of the instances of other Services. The first use
//! asks for the rest, and waits briefly. Without the servers, it goes on with the sample.

use std::collections::BTreeMap;
use std::time::Duration;

use proxy_config::compiled::ResourceName;
use tokio::sync::watch;
use tokio::time::{Instant, sleep};

/// How long after a Service's first use its callers wait for all its instances.
const WAIT_MAX: Duration = Duration::from_secs(1);
const POLL_INTERVAL: Duration = Duration::from_millis(2);

/// Each Service with the time of its first use. Clones share the set.
#[derive(Debug, Clone, Default)]
pub struct UsedServices(watch::Sender<BTreeMap<ResourceName, Instant>>);

impl UsedServices {
    /// Records a use of `service`, and returns the time of its first.
    pub fn insert(&self, service: &ResourceName) -> Instant {
        let known = self.0.borrow().get(service).copied();
        known.unwrap_or_else(|| {
            let now = Instant::now();
            self.0
                .send_modify(|used| _ = used.insert(service.clone(), now));
            now
        })
    }

    /// The Services so far. The receiver is notified of each new one.
    pub fn subscribe(&self) -> watch::Receiver<BTreeMap<ResourceName, Instant>> {
        self.0.subscribe()
    }

    /// Records a use of `service`, and waits while `is_sample` and the use is recent.
    pub async fn wait(&self, service: &ResourceName, mut is_sample: impl FnMut() -> bool) {
        let deadline = self.insert(service) + WAIT_MAX;
        while is_sample() && Instant::now() < deadline {
            sleep(POLL_INTERVAL).await;
        }
    }
}
