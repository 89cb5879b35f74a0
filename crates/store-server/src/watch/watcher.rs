//! One watcher of a stream: what it wants, and how far it is.
//!
//! Owns the position: `next` is the first revision whose events it was not sent. Never sends.

use std::sync::Arc;

use bytes::Bytes;
use lifecycle::block_in_place;
use planted::Bug;
use store_api::errors;
use store_api::etcdserverpb::WatchCreateRequest;
use store_api::etcdserverpb::watch_create_request::FilterType;
use store_mvcc::{Compacted, Image, KeyRange, RangeEnd};

use super::batch::{Batch, Encoder, WatchFilter};
use super::hub::WatchHub;
use super::mailbox::{Mailbox, Serial};
use super::registry::Subscriber;

/// A step of catching up looks at so many changes at most, so that other streams get their turn. A revision that has
/// more is a step of its own.
const STEP_CHANGES: usize = 4096;

#[derive(Debug)]
pub(crate) struct Watcher {
    pub(crate) serial: Serial,
    pub(crate) filter: WatchFilter,
    pub(crate) next: i64,
    pub(crate) delivery: Delivery,
    pub(crate) progress: Progress,
    /// It is counted as long as this lives.
    _counted: Arc<()>,
}

/// How a batch may be sent.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Delivery {
    /// In one response.
    Whole,
    /// In several, if it is large.
    Fragments,
}

/// Whether a watcher without events is told that it misses nothing.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Progress {
    /// It did not ask for that.
    Disabled,
    /// It had events since the last tick.
    Active,
    /// It had none since the last tick.
    Idle,
    /// It is to be told now.
    Due,
}

/// What a step of catching up came to.
pub(crate) enum Step {
    /// Perhaps events, and more history to read.
    More(Option<Batch>),
    /// Perhaps events; from now on the hub delivers.
    Live(Option<Batch>),
}

/// The keys that a request names. As in etcd, no key at all is the least key.
pub(crate) fn watched_range(request: &WatchCreateRequest) -> KeyRange {
    let key = if request.key.is_empty() {
        Bytes::from_static(b"\0")
    } else {
        request.key.clone()
    };
    KeyRange::from_etcd(key, request.range_end.clone())
}

impl Watcher {
    /// The watcher that a request describes, beginning after `newest` unless it says otherwise;
    /// or etcd's reason why there can be none.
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
        let wants = WatchFilter {
            range,
            puts: !without(FilterType::Noput),
            deletes: !without(FilterType::Nodelete),
            prev_kv: request.prev_kv,
        };
        Ok(Self {
            _counted: counted,
            serial,
            filter: wants,
            next: if request.start_revision == 0 {
                newest + 1
            } else {
                request.start_revision
            },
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

    /// Reads a piece of history, or registers with the hub when there is no more to read.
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
        // The hub may have handed out a newer image meanwhile.
        Ok(
            match hub.register(&self.filter, self.serial, subscriber).await {
                Ok(()) => Step::Live(batch),
                Err(_behind) => Step::More(batch),
            },
        )
    }

    /// Whether the next revision is a huge one, and has to be read.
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
        // Thousands may resume at once, and most of them missed nothing.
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

    /// Notes that a batch was sent.
    pub(crate) fn sent(&mut self, batch: &Batch) {
        self.next = self.next.max(batch.last + 1);
        if self.progress != Progress::Disabled {
            self.progress = Progress::Active;
        }
    }

    /// A tick of the progress clock.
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
    use crate::fixture::{hub, images, other_task_polls};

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
    fn a_step_looks_at_few_changes_or_at_one_revision() {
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
    fn others_go_on_beside_one_who_reads_a_huge_revision() {
        let polls_during = |puts| {
            let hub = hub(images(puts).next().unwrap());
            other_task_polls(move || {
                let (mut watcher, mailbox) = (from_the_first_revision(), Arc::default());
                let step = watcher.catch_up(&hub, &mailbox).now_or_never();
                assert!(matches!(step, Some(Ok(Step::Live(Some(_))))));
            })
        };
        assert!(polls_during(STEP_CHANGES + 1) > 0);
        assert_eq!(polls_during(30), 0);
    }
}
