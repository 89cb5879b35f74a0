//! One watcher on a stream: its filter, its position, and catching up from history.

use std::sync::Arc;

use bytes::Bytes;
use lifecycle::block_in_place;
use planted::Bug;
use rpc::HeldMemory;
use store_api::errors;
use store_api::etcdserverpb::WatchCreateRequest;
use store_api::etcdserverpb::watch_create_request::FilterType;
use store_mvcc::{Compacted, Image, KeyRange, RangeEnd};

use super::batch::{Batch, Encoder, WatchFilter};
use super::hub::WatchHub;
use super::mailbox::{Mailbox, Serial};
use super::registry::Subscriber;

/// The most changes that one catch-up step scans, so that other streams get to run. A larger
/// revision is a step of its own.
const STEP_CHANGES: usize = 4096;

/// About what a watcher takes in its session and in the registry, without its keys.
const WATCHER_BYTES: usize = 1024;

#[derive(Debug)]
pub(crate) struct Watcher {
    pub(crate) serial: Serial,
    pub(crate) filter: WatchFilter,
    pub(crate) next: i64,
    /// Its client would resume from this revision, or a later one. Only responses advance it.
    pub(crate) resumes_at: i64,
    pub(crate) delivery: Delivery,
    pub(crate) progress: Progress,
    /// Counts this watcher in the hub.
    _counted: Arc<()>,
    _memory: HeldMemory,
}

/// How a batch may be sent.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Delivery {
    /// In one response.
    Whole,
    /// In several, if it is large.
    Fragments,
}

/// The state of a watcher's periodic progress notifications.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Progress {
    /// The client did not request them.
    Disabled,
    /// It had events since the last tick.
    Active,
    /// It had none since the last tick.
    Idle,
    /// A notification should be sent now.
    Due,
}

/// The result of one catch-up step.
pub(crate) enum Step {
    /// There is more history to read after this batch.
    More(Option<Batch>),
    /// The watcher is registered, and the hub delivers everything after this batch.
    Live(Option<Batch>),
}

/// The key range of a request. As in etcd, an empty key means the smallest key.
pub(crate) fn watched_range(request: &WatchCreateRequest) -> KeyRange {
    let key = if request.key.is_empty() {
        Bytes::from_static(b"\0")
    } else {
        // A clone would keep the whole request buffer.
        Bytes::copy_from_slice(&request.key)
    };
    KeyRange::from_etcd(key, Bytes::copy_from_slice(&request.range_end))
}

impl Watcher {
    /// Creates a watcher that starts after `newest`, unless the request has a start revision. The
    /// error is etcd's cancel reason.
    pub(crate) fn new(
        request: WatchCreateRequest,
        serial: Serial,
        newest: i64,
        counted: Arc<()>,
    ) -> Result<Self, String> {
        let range = watched_range(&request);
        if matches!(range.end(), RangeEnd::Before(end) if end <= range.start()) {
            return Err("mvcc: watcher range is empty".to_owned());
        }
        if request.start_revision < 0 {
            return Err(errors::compacted().message().to_owned());
        }
        let without = |filter: FilterType| request.filters.contains(&filter.into());
        let filter = WatchFilter {
            range,
            puts: !without(FilterType::Noput),
            deletes: !without(FilterType::Nodelete),
            prev_kv: request.prev_kv,
        };
        let next = match request.start_revision {
            0 => newest + 1,
            start => start,
        };
        Ok(Self {
            _counted: counted,
            _memory: HeldMemory::charge(
                WATCHER_BYTES + request.key.len() + request.range_end.len(),
            ),
            serial,
            filter,
            next,
            resumes_at: next,
            delivery: if request.fragment {
                Delivery::Fragments
            } else {
                Delivery::Whole
            },
            progress: if request.progress_notify {
                Progress::Idle
            } else {
                Progress::Disabled
            },
        })
    }

    /// Reads one step of history, and registers with the hub once there is no more.
    pub(crate) async fn catch_up(
        &mut self,
        hub: &WatchHub,
        mailbox: &Arc<Mailbox>,
    ) -> Result<Step, Compacted> {
        let image = hub.image();
        let batch = if self.has_long_step(&image) {
            let _permit = hub.offload_permit().await;
            block_in_place(|| self.read_history(&image))?
        } else {
            self.read_history(&image)?
        };
        if self.next <= image.revision() {
            return Ok(Step::More(batch));
        }
        let subscriber = Subscriber {
            mailbox: mailbox.clone(),
            next: self.next,
        };
        // The hub may have published a newer image in the meantime.
        Ok(
            match hub.register(&self.filter, self.serial, subscriber).await {
                Ok(()) => Step::Live(batch),
                Err(_behind) => Step::More(batch),
            },
        )
    }

    /// Whether the next revision is huge and has to be scanned.
    fn has_long_step(&self, image: &Image) -> bool {
        let mut changes = image.changes_since(self.next).into_iter().flatten();
        let first = changes.next();
        first.is_some_and(|change| change.events.len() > STEP_CHANGES)
            && !image.is_unchanged_since(&self.filter.range, self.next)
    }

    pub(super) fn read_history(&mut self, image: &Image) -> Result<Option<Batch>, Compacted> {
        if self.next > image.revision() {
            return Ok(None);
        }
        // Thousands of watchers may resume at once, and most have missed nothing.
        if image.is_unchanged_since(&self.filter.range, self.next) {
            self.next = image.revision() + 1;
            return Ok(None);
        }
        let mut encoder = Encoder::from(self.next);
        let from = self.next + i64::from(planted::is(Bug::LostEvent));
        let mut scanned = 0;
        for change in image.changes_since(from)? {
            let full = encoder.close_full(change.revision);
            let is_enough = scanned > 0 && scanned + change.events.len() > STEP_CHANGES;
            if full.is_some() || is_enough {
                self.next = change.revision;
                return Ok(full.or_else(|| encoder.close(change.revision - 1)));
            }
            scanned += change.events.len();
            let wanted = change.events.iter().filter(|kv| self.filter.matches(kv));
            wanted.for_each(|kv| encoder.add(&self.filter, change.revision, kv));
        }
        self.next = image.revision() + 1;
        Ok(encoder.close(image.revision()))
    }

    /// Records that a batch was sent.
    pub(crate) fn sent(&mut self, batch: &Batch) {
        self.next = self.next.max(batch.last + 1);
        // The header's revision can be later, but clients resume after the last event.
        self.resumes_at = self.resumes_at.max(batch.first);
        if self.progress != Progress::Disabled {
            self.progress = Progress::Active;
        }
    }

    /// Whether it needs a progress notification, with the history compacted up to `compacted`.
    pub(crate) fn is_due(&self, compacted: i64) -> bool {
        match self.progress {
            Progress::Disabled => false,
            Progress::Active | Progress::Idle => self.resumes_at < compacted,
            Progress::Due => true,
        }
    }

    /// Handles a tick of the progress timer.
    pub(crate) fn tick(&mut self) {
        self.progress = match self.progress {
            Progress::Disabled => Progress::Disabled,
            Progress::Active => Progress::Idle,
            Progress::Idle | Progress::Due => Progress::Due,
        };
    }
}

#[cfg(test)]
mod tests {
    use futures_util::FutureExt;

    use super::*;
    use crate::fixture::{hands_off_worker, hub, images};

    fn from_the_first_revision() -> Watcher {
        let request = WatchCreateRequest {
            key: "\0".into(),
            range_end: "\0".into(),
            start_revision: 2,
            ..WatchCreateRequest::default()
        };
        Watcher::new(request, Serial(1), 1, Arc::default()).unwrap()
    }

    #[test]
    fn a_step_scans_a_bounded_number_of_changes_or_one_revision() {
        let next = |puts| {
            let image = images(puts).nth(9).unwrap();
            let mut watcher = from_the_first_revision();
            let batch = watcher.read_history(&image).unwrap().unwrap();
            assert_eq!((batch.first, batch.last + 1), (2, watcher.next));
            watcher.next
        };
        assert_eq!(next(1_000), 6);
        assert_eq!(next(STEP_CHANGES + 1), 3);
    }

    #[test]
    fn other_tasks_run_while_a_watcher_reads_a_huge_revision() {
        let hands_off = |puts| {
            let hub = hub(images(puts).next().unwrap());
            hands_off_worker(move || {
                let (mut watcher, mailbox) = (from_the_first_revision(), Arc::default());
                let step = watcher.catch_up(&hub, &mailbox).now_or_never();
                assert!(matches!(step, Some(Ok(Step::Live(Some(_))))));
            })
        };
        assert!(hands_off(STEP_CHANGES + 1));
        assert!(!hands_off(30));
    }
}
