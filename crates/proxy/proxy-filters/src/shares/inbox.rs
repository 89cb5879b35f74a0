//! Picks the batches that are new out of the peers' reports. Reads no clock.

use std::collections::HashMap;
use std::sync::Arc;
use std::time::{Duration, Instant};

use super::report::{Batch, Report};

/// How long a peer without a report is remembered. If it was only unreachable, its old report may
/// appear again, and must not count twice.
const PEER_RETENTION: Duration = Duration::from_secs(600);

#[derive(Debug, Default)]
pub(super) struct Inbox {
    /// The reports of the previous call, sorted, so that only changed ones are decoded.
    known: Vec<Arc<str>>,
    by_origin: HashMap<u64, Progress>,
}

#[derive(Debug)]
struct Progress {
    /// The last batch that was applied.
    sequence: u64,
    updated: Instant,
}

impl Inbox {
    /// Returns the batches in `reports` that no earlier call has returned.
    pub(super) fn new_batches(&mut self, reports: &[Arc<str>], now: Instant) -> Vec<Batch> {
        let mut batches = Vec::new();
        for text in reports {
            if self.known.binary_search(text).is_ok() {
                continue;
            }
            let Some(report) = Report::from_text(text) else {
                tracing::warn!("failed to decode a peer's rate limit shares");
                continue;
            };
            let progress = self.by_origin.entry(report.origin).or_insert(Progress {
                sequence: 0,
                updated: now,
            });
            progress.updated = now;
            for batch in report.batches {
                if batch.sequence > progress.sequence {
                    progress.sequence = batch.sequence;
                    batches.push(batch);
                }
            }
        }
        self.known = reports.to_vec();
        self.known.sort_unstable();
        self.by_origin
            .retain(|_, progress| now < progress.updated + PEER_RETENTION);
        batches
    }
}
