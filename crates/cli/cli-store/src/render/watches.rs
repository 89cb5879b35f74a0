//! The watches of the keys and prefixes that a render has read. They stay open between renders.

use std::collections::BTreeMap;
use std::time::Duration;

use store_api::etcdserverpb::WatchCreateRequest;
use store_client::Client;
use store_client::feed::{Feed, FeedOptions, Update};
use tokio::sync::{Notify, watch};
use tokio::task::JoinHandle;
use tokio::time::sleep;

use crate::kv::keys::range;

/// A store that refuses every watch is polled at this interval.
const RETRY_DELAY: Duration = Duration::from_secs(1);
/// Stands for the revision of a change that a watch may have missed.
const UNKNOWN: i64 = i64::MAX;

/// A key, or all keys of a prefix.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct Watched {
    pub(super) name: String,
    pub(super) is_prefix: bool,
}

#[derive(Default)]
pub(super) struct Watches {
    tasks: BTreeMap<Watched, Task>,
    /// The newest revision that has changed a watched key since [`Watches::forget_changes`].
    newest: watch::Sender<i64>,
}

struct Task(JoinHandle<()>);

impl Drop for Task {
    fn drop(&mut self) {
        self.0.abort();
    }
}

impl Watches {
    /// Call it before a linearizable read, which includes all changes that have been seen.
    pub(super) fn forget_changes(&self) {
        self.newest.send_replace(0);
    }

    pub(super) fn close(&mut self) {
        self.tasks.clear();
    }

    /// Returns when one of `wanted` may have changed after `revision`. That includes a compaction or
    /// an outage.
    pub(super) async fn changed(
        &mut self,
        store: &Client,
        wanted: impl Iterator<Item = Watched>,
        revision: i64,
    ) {
        // What has ended one watch may be about to end the others, each of which would cause a render.
        if self.tasks.values().any(|it| it.0.is_finished()) {
            self.close();
        }
        let mut earlier = std::mem::take(&mut self.tasks);
        for watched in wanted {
            self.tasks.entry(watched).or_insert_with_key(|watched| {
                earlier.remove(watched).unwrap_or_else(|| {
                    let feed = feed(store, watched, revision);
                    Task(tokio::spawn(report(feed, self.newest.clone())))
                })
            });
        }
        drop(earlier);
        let _ = (self.newest.subscribe().wait_for(|it| *it > revision)).await;
    }
}

fn feed(store: &Client, watched: &Watched, revision: i64) -> Feed {
    let (key, range_end) = range(watched.name.as_ref(), watched.is_prefix);
    let request = WatchCreateRequest {
        key: key.into(),
        range_end: range_end.into(),
        start_revision: revision + 1,
        ..Default::default()
    };
    Feed::new(store, request, FeedOptions::default())
}

/// Reports each change to `newest`, until the watch fails.
async fn report(mut feed: Feed, newest: watch::Sender<i64>) {
    let outage = Notify::new();
    loop {
        let update = tokio::select! {
            update = Box::pin(feed.next(|_| outage.notify_one())) => update.ok(),
            () = outage.notified() => None,
        };
        let Some(Update::Events(events)) = update else {
            break;
        };
        let last = events.last().and_then(|event| event.kv.as_ref());
        let revision = last.map_or(UNKNOWN, |kv| kv.mod_revision);
        newest.send_modify(|it| *it = revision.max(*it));
    }
    sleep(RETRY_DELAY).await;
    newest.send_replace(UNKNOWN);
}
