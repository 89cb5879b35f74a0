//! The changes of a range for a long-running program: a watch that reports outages, and can read
//! the keys again when the history is gone.

use store_api::errors;
use store_api::etcdserverpb::WatchCreateRequest;
use store_api::mvccpb::{Event, KeyValue};
use tokio::time::Instant;

use crate::client::Client;
use crate::error::ClientError;
use crate::outage::{Availability, BACKOFF, Outage, is_transient};
use crate::watch::{Step, WatchError, Watcher};

/// What a feed recovers from.
#[derive(Debug, Clone, Copy, Default)]
pub struct FeedOptions {
    /// Read all keys at the start, and after a compaction, a restore or a revert.
    pub snapshots: bool,
    /// Keep trying while no endpoint is available.
    pub retries: bool,
}

/// A step from one state of the store to a later one.
#[derive(Debug)]
pub enum Update {
    /// All keys of the range, and the revision at which they were read.
    Snapshot(Vec<KeyValue>, i64),
    /// The events of one or more complete revisions.
    Events(Vec<Event>),
}

/// A source of updates.
#[derive(Debug)]
pub struct Feed {
    client: Client,
    request: WatchCreateRequest,
    options: FeedOptions,
    /// `None` while a snapshot is due.
    watcher: Option<Watcher>,
    outage: Outage,
}

impl Feed {
    /// Creates a feed, which connects in [`Feed::next`].
    pub fn new(client: &Client, request: WatchCreateRequest, options: FeedOptions) -> Self {
        let watcher = (!options.snapshots).then(|| client.watch(request.clone()).poll_progress());
        Self {
            client: client.clone(),
            request,
            options,
            watcher,
            outage: Outage::default(),
        }
    }

    /// Waits for the next update. With snapshots, the update after an error is a snapshot.
    pub async fn next(
        &mut self,
        mut notify: impl FnMut(Availability),
    ) -> Result<Update, WatchError> {
        let mut backoff = BACKOFF;
        loop {
            let started = Instant::now();
            let step = match &mut self.watcher {
                Some(watcher) => Box::pin(watcher.step()).await,
                None => match self.snapshot().await {
                    Ok(snapshot) => {
                        self.on_success(&mut notify);
                        return Ok(snapshot);
                    }
                    Err(error) => Err(WatchError::Unavailable(error)),
                },
            };
            match step {
                Ok(Step::Batch(batch)) if !batch.events.is_empty() => {
                    self.on_success(&mut notify);
                    return Ok(Update::Events(batch.events));
                }
                Ok(Step::Batch(_) | Step::Closed) => {}
                Ok(Step::Opened { has_leader: true }) => self.on_success(&mut notify),
                Ok(Step::Opened { has_leader: false }) => {
                    if self.outage.on_failure(started) {
                        let reason = errors::no_leader().message().to_owned();
                        let tried = vec![self.client.endpoints().preferred().tried(reason)];
                        notify(Availability::Lost(ClientError::Unavailable { tried }));
                    }
                }
                Err(WatchError::Compacted { .. }) if self.options.snapshots => {
                    self.watcher = None;
                    backoff.wait().await;
                }
                Err(WatchError::Unavailable(error))
                    if self.options.retries && is_transient(&error) =>
                {
                    if self.outage.on_failure(started) {
                        notify(Availability::Lost(error));
                    }
                    backoff.wait().await;
                }
                Err(error) => {
                    if self.options.snapshots {
                        self.watcher = None;
                    }
                    return Err(error);
                }
            }
        }
    }

    fn on_success(&mut self, notify: &mut impl FnMut(Availability)) {
        if self.outage.on_success() {
            notify(Availability::Restored);
        }
    }

    async fn snapshot(&mut self) -> Result<Update, ClientError> {
        let read = self
            .client
            .read_all(&self.request.key, &self.request.range_end)
            .await?;
        let header = read.header.unwrap_or_default();
        let watcher = self.client.watch(self.request.clone());
        self.watcher = Some(watcher.after(&header).poll_progress().require_leader());
        Ok(Update::Snapshot(read.kvs, header.revision))
    }
}
