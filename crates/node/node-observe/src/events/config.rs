//! Records the resources and listeners that fail on this node.

use std::collections::BTreeSet;
use std::sync::Arc;

use mesh_report::event::{Event, EventKind};
use mesh_report::view::Severity;
use node_base::state::active_config::ActiveConfig;
use node_base::state::event_log::EventLog;
use tokio::sync::watch;

/// Records each failure when it first appears. Never returns.
pub async fn record(mut active: watch::Receiver<Arc<ActiveConfig>>, events: EventLog) {
    let mut known = BTreeSet::new();
    loop {
        let config = active.borrow_and_update().clone();
        let current = failures(&config);
        for (resource, message) in current.difference(&known) {
            let event = Event::new(EventKind::Config, resource, message);
            let event = event.with_severity(Severity::Error);
            events.record(event.with_version(config.revision().0));
        }
        known = current;
        if active.changed().await.is_err() {
            return std::future::pending().await;
        }
    }
}

/// Each resource that fails, with the error.
fn failures(config: &ActiveConfig) -> BTreeSet<(String, String)> {
    let rejected = config.compiled.rejected.iter();
    let rejected = rejected.map(|it| (it.resource.clone(), format!("was refused: {}", it.message)));
    let listeners = config.listeners.iter().filter_map(|it| {
        let message = format!("failed to open: {}", it.result.as_ref().err()?);
        Some((format!("Listener/{}", it.name), message))
    });
    rejected.chain(listeners).collect()
}
