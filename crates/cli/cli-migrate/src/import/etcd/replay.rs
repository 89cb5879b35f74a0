//! Watches etcd, and applies its changes to the copy.

use std::collections::HashSet;
use std::time::Duration;

use futures_util::stream::{self, BoxStream};
use futures_util::{FutureExt, StreamExt};
use store_api::importpb::Changes;
use store_api::importpb::step::Action;
use store_api::mvccpb::Event;
use store_api::mvccpb::event::EventType;
use store_client::{WatchBatch, WatchError};
use tokio::time::timeout;

use super::error::ImportError;
use super::source::{Source, is_reserved};
use super::target::{Target, size_of_key_value, split_into_steps};

/// How long the watch may be silent before both sides are checked.
const IDLE_INTERVAL: Duration = Duration::from_secs(1);
/// The idle intervals after which a missing revision is reported, and after which the command gives
/// up. Silence is no sign of compaction: etcd may need minutes for a large revision.
const IDLE_INTERVALS_NOTED: u32 = 20;
const IDLE_INTERVALS_MAX: u32 = 600;
/// Responses that have already arrived are sent together, up to this size.
const BATCH_BYTES: usize = 4 << 20;

pub(super) struct Replay<'a> {
    source: &'a Source,
    target: &'a Target,
    /// A stream, so that the end of an idle interval does not cancel a slow connect or login.
    batches: BoxStream<'static, Result<WatchBatch, WatchError>>,
    /// The copy has all changes up to this revision.
    revision: i64,
    has_received: bool,
}

impl<'a> Replay<'a> {
    /// Continues a copy that is at `revision`. With `prev_kv`, events have the previous key-value.
    pub(super) fn new(
        source: &'a Source,
        target: &'a Target,
        revision: i64,
        prev_kv: bool,
    ) -> Self {
        let watcher = source.watch_after(revision, prev_kv);
        let batches = stream::unfold(watcher, |mut watcher| async move {
            Some((watcher.next().await, watcher))
        });
        Self {
            source,
            target,
            batches: batches.boxed(),
            revision,
            has_received: false,
        }
    }

    pub(super) fn revision(&self) -> i64 {
        self.revision
    }

    /// Applies changes until the copy has at least `goal`, and passes each batch to `inspect`.
    pub(super) async fn catch_up(
        &mut self,
        goal: i64,
        mut inspect: impl FnMut(&WatchBatch),
    ) -> Result<(), ImportError> {
        let mut idle_intervals = 0;
        while self.revision < goal {
            match self.advance().await? {
                Some(batch) => {
                    idle_intervals = 0;
                    inspect(&batch);
                }
                None if idle_intervals == IDLE_INTERVALS_MAX => {
                    return Err(ImportError::failed(format!(
                        "timed out waiting for etcd to send revision {}; run the command again to \
                         resume, or with --restart to copy without the history",
                        self.revision + 1
                    )));
                }
                None => idle_intervals += 1,
            }
            if idle_intervals == IDLE_INTERVALS_NOTED {
                self.source.note_slow_watch(self.revision + 1);
            }
        }
        Ok(())
    }

    /// Applies and returns the next changes, or `None` if the watch is idle.
    pub(super) async fn advance(&mut self) -> Result<Option<WatchBatch>, ImportError> {
        let Some(mut batch) = self.receive().await? else {
            self.target.check_session().await?;
            self.source.read_at(self.revision).await?;
            return Ok(None);
        };
        // Older versions of etcd accept a watch from exactly the compacted revision, and omit that
        // revision's deletes. A new watch can be affected, and a resumed one shows a gap.
        if !self.has_received || has_gap(self.revision, &batch) {
            self.source.read_at(self.revision).await?;
            self.has_received = true;
        }
        let is_imported = |event: &Event| event.kv.as_ref().is_some_and(|kv| !is_reserved(&kv.key));
        batch.events.retain(is_imported);
        if changes_key_after_put(&batch) {
            return Err(ImportError::KeyChangedTwice);
        }
        for changes in steps(self.revision, &batch) {
            self.target.write(Action::Changes(changes)).await?;
        }
        self.revision = batch.revision;
        Ok(Some(batch))
    }

    async fn receive(&mut self) -> Result<Option<WatchBatch>, ImportError> {
        let mut received: Option<WatchBatch> = None;
        let mut bytes = 0;
        let mut next = timeout(IDLE_INTERVAL, self.batches.next()).await.ok();
        while let Some(Some(result)) = next {
            let batch = match result {
                Ok(batch) => batch,
                Err(WatchError::Unavailable(_)) => break,
                Err(WatchError::Compacted { .. }) => return Err(ImportError::HistoryLost),
                Err(WatchError::Canceled { reason }) => {
                    let message = format!("etcd cancelled the watch: {reason}");
                    return Err(ImportError::failed(message));
                }
            };
            bytes += batch.events.iter().map(size_of_event).sum::<usize>();
            match &mut received {
                Some(received) => {
                    received.revision = batch.revision;
                    received.events.extend(batch.events);
                }
                None => received = Some(batch),
            }
            if bytes >= BATCH_BYTES {
                break;
            }
            next = self.batches.next().now_or_never();
        }
        Ok(received)
    }
}

fn revision_of(event: &Event) -> i64 {
    event.kv.as_ref().map_or(0, |kv| kv.mod_revision)
}

fn size_of_event(event: &Event) -> usize {
    event.kv.as_ref().map_or(0, size_of_key_value)
}

/// Whether a revision between `after` and the end of the batch has no event.
fn has_gap(after: i64, batch: &WatchBatch) -> bool {
    let mut previous = after;
    for revision in batch.events.iter().map(revision_of) {
        if revision > previous + 1 {
            return true;
        }
        previous = revision;
    }
    previous < batch.revision
}

/// Whether a revision changes a key that it has put. etcd allows that with a delete `--from-key`.
fn changes_key_after_put(batch: &WatchBatch) -> bool {
    let mut puts = HashSet::new();
    batch.events.iter().any(|event| {
        let change = event.kv.as_ref().map(|kv| (kv.mod_revision, &kv.key[..]));
        match event.r#type() {
            EventType::Put => !puts.insert(change),
            EventType::Delete => puts.contains(&change),
        }
    })
}

/// The steps that take a copy from the revision `after` to that of the batch.
fn steps(mut after: i64, batch: &WatchBatch) -> Vec<Changes> {
    let events = batch.events.iter().map(|event| Event {
        r#type: event.r#type,
        kv: event.kv.clone(),
        prev_kv: None,
    });
    let mut runs = split_into_steps(events.collect(), size_of_event);
    if runs.is_empty() {
        runs.push(Vec::new());
    }
    let mut runs = runs.into_iter().peekable();
    let mut steps = Vec::new();
    while let Some(events) = runs.next() {
        let next = runs.peek().and_then(|run| run.first());
        let through = next.map_or(batch.revision, |event| revision_of(event) - 1);
        steps.push(Changes {
            after,
            events,
            through,
        });
        after = through;
    }
    steps
}

#[cfg(test)]
mod tests {
    use store_api::mvccpb::KeyValue;

    use super::*;

    /// Events of which two fill a step.
    fn batch(revisions: &[i64], revision: i64) -> WatchBatch {
        let event = |&mod_revision| Event {
            kv: Some(KeyValue {
                mod_revision,
                value: vec![0; 400 << 10].into(),
                ..Default::default()
            }),
            ..Default::default()
        };
        let events = revisions.iter().map(event).collect();
        WatchBatch { revision, events }
    }

    fn outline(after: i64, batch: &WatchBatch) -> Vec<String> {
        let describe = |step: &Changes| {
            let revisions: Vec<_> = step.events.iter().map(revision_of).collect();
            format!("{} {revisions:?} {}", step.after, step.through)
        };
        steps(after, batch).iter().map(describe).collect()
    }

    #[test]
    fn a_split_revision_is_complete_only_with_its_last_event() {
        assert_eq!(
            outline(4, &batch(&[5, 6, 6, 6, 6, 6, 8], 9)),
            ["4 [5, 6] 5", "5 [6, 6] 5", "5 [6, 6] 7", "7 [8] 9"]
        );
        assert_eq!(outline(4, &batch(&[], 7)), ["4 [] 7"]);
    }

    #[test]
    fn a_delete_cannot_follow_a_put_of_its_key_in_one_revision() {
        let with_delete = |revisions: &[i64], index: usize| {
            let mut batch = batch(revisions, 6);
            batch.events[index].set_type(EventType::Delete);
            batch
        };
        assert!(changes_key_after_put(&with_delete(&[5, 5], 1)));
        assert!(!changes_key_after_put(&with_delete(&[5, 5], 0)));
        assert!(!changes_key_after_put(&with_delete(&[5, 6], 1)));
    }

    #[test]
    fn a_revision_without_events_is_a_gap() {
        assert!(!has_gap(4, &batch(&[5, 5, 6], 6)));
        assert!(has_gap(4, &batch(&[6], 6)));
        assert!(has_gap(4, &batch(&[5, 7], 7)));
        assert!(has_gap(4, &batch(&[], 5)));
    }
}
