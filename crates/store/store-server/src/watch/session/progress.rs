//! Progress notifications: on request, periodically for idle watchers, and after a compaction for
//! those that could no longer resume.

use store_api::etcdserverpb::WatchResponse;
use tokio::time::{Instant, MissedTickBehavior, interval_at};

use super::{NO_WATCH, Session};
use crate::watch::frame::Frame;
use crate::watch::watcher::Progress;

impl Session {
    pub(super) fn start_progress_timer(&mut self) {
        let interval = self.context.limits.watch_progress_interval;
        self.progress_timer.get_or_insert_with(|| {
            let mut timer = interval_at(Instant::now() + interval, interval);
            timer.set_missed_tick_behavior(MissedTickBehavior::Delay);
            timer
        });
    }

    /// Queues the progress notifications that are due, and returns whether there is anything to
    /// send. Call it only when no watcher is catching up.
    ///
    /// A client resumes right after the revision of a notification. So no watcher gets one for a
    /// revision before its position: it would resume before its start revision, or receive events
    /// twice.
    pub(super) fn queue_progress(&mut self) -> bool {
        if self.progress_requested.is_none() && !self.progress_due {
            return false;
        }
        let compacted = *self.compacted.borrow();
        let published = *self.published.borrow_and_update();
        // Events up to the published revision must be sent before a notification covers them.
        if !self.mailbox.is_empty() {
            return true;
        }
        let header = self.context.headers.at(published);
        let notice = |watch_id| -> Frame {
            WatchResponse {
                header: Some(header),
                watch_id,
                ..Default::default()
            }
            .into()
        };
        if self
            .progress_requested
            .is_some_and(|requested| published >= requested)
        {
            let seen = self.watchers.values().map(|watcher| watcher.next - 1);
            self.progress_requested = seen.max().filter(|seen| *seen > published);
            if self.progress_requested.is_none() {
                self.ready.push_back(notice(NO_WATCH));
            }
        }
        if std::mem::take(&mut self.progress_due) {
            for (watch_id, watcher) in &mut self.watchers {
                if watcher.is_due(compacted) && watcher.next - 1 <= published {
                    (watcher.progress, watcher.resumes_at) = (Progress::Idle, published + 1);
                    self.ready.push_back(notice(*watch_id));
                }
            }
        }
        !self.ready.is_empty()
    }
}
