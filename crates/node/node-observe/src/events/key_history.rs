//! Records that the key history was dropped early.

use bytes::Bytes;
use mesh_report::event::{Event, EventKind};
use mesh_report::view::Severity;
use node_base::state::event_log::EventLog;
use store_mvcc::printable;
use tokio::sync::broadcast::{Receiver, error::RecvError};

const LOSS: &str = "lost old versions of its keys, because their history has used up its share \
                    of the quota; give the prefix its own KeyPolicy, keep fewer versions, delete \
                    keys, or raise --quota";

/// Records each prefix that `losses` reports. Never returns.
pub async fn record(mut losses: Receiver<Bytes>, events: EventLog) {
    loop {
        let subject = match losses.recv().await {
            Ok(prefix) if prefix.is_empty() => "the store".to_owned(),
            Ok(prefix) => printable(&prefix),
            Err(RecvError::Lagged(_)) => continue,
            Err(RecvError::Closed) => return std::future::pending().await,
        };
        events.record(Event::new(EventKind::Store, subject, LOSS).with_severity(Severity::Warning));
    }
}
