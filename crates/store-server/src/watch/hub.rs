//! The hub: follows the store's images and hands each change to those who want it.
//!
//! Owns the published revision: every event up to it was handed out. Never
//! waits for a watcher, and keeps no history: what a watcher missed is in the image.

use std::collections::HashSet;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use lifecycle::{Shutdown, block_in_place};
use store_mvcc::Image;
use store_raft::{RaftStatus, Role, Uncompacted};
use tokio::sync::{Semaphore, SemaphorePermit, watch};
use tokio::time::{Instant, sleep_until};

use crate::request::require_leader;

use super::batch::WatchFilter;
use super::mailbox::Serial;
use super::pacing::{Dispatched, Pacing};
use super::registry::{Registry, Subscriber};

/// Events that take more copying than this are encoded while Raft's tasks run on another thread.
const INLINE_BYTES_MAX: usize = 4 << 20;

/// So many watchers read a huge revision at a time. Each takes a thread, of which there are only so many, and holds
/// all that it encodes; others wait for their turn.
const OFFLOADED_READS_MAX: usize = 4;

/// The meeting point of the store's changes and all watchers of this node.
#[derive(Debug)]
pub struct WatchHub {
    images: watch::Receiver<Image>,
    uncompacted: Uncompacted,
    /// Nobody who waits for it blocks a thread: a huge revision is handed out for long.
    registry: tokio::sync::Mutex<Registry>,
    /// Watchers that may still be registered. Whoever has the registry next lets go of them.
    departed: Mutex<Vec<(WatchFilter, Serial)>>,
    /// The turns of those who read a huge revision.
    offload_permits: Semaphore,
    /// Every event up to this revision is in the mailboxes of those who are registered.
    published: watch::Sender<i64>,
    /// How many watchers there ever were.
    serials: AtomicU64,
    /// Every watcher holds a clone.
    live_watchers: Arc<()>,
    status: watch::Receiver<RaftStatus>,
    shutdown: Shutdown,
    /// Whether nothing is handed out any more.
    ended: watch::Sender<bool>,
    /// Counts how often all had to begin anew.
    epochs: watch::Sender<u64>,
    /// Whether there has been no leader for too long.
    leaderless: watch::Sender<bool>,
    /// Moves with users, roles and whether they count.
    auth_versions: watch::Sender<AuthVersion>,
}

/// While it is the same, everybody has the same rights.
pub(crate) type AuthVersion = (bool, u64);

fn auth_version_of(image: &Image) -> AuthVersion {
    (image.auth().is_enabled(), image.auth().revision())
}

/// The watcher is behind what the hub has handed out; it must read history first.
#[derive(Debug, PartialEq, Eq)]
pub(crate) struct Behind;

impl WatchHub {
    /// A hub for the images of one store, and what they lack. Nothing is handed out until [`WatchHub::follow`] runs.
    pub fn new(
        (images, uncompacted): (watch::Receiver<Image>, Uncompacted),
        status: watch::Receiver<RaftStatus>,
        shutdown: Shutdown,
    ) -> Arc<Self> {
        let published = watch::Sender::new(images.borrow().revision());
        let auth_versions = watch::Sender::new(auth_version_of(&images.borrow()));
        let serials = AtomicU64::new(0);
        Arc::new(Self {
            images,
            uncompacted,
            registry: tokio::sync::Mutex::default(),
            departed: Mutex::default(),
            offload_permits: Semaphore::new(OFFLOADED_READS_MAX),
            published,
            serials,
            live_watchers: Arc::default(),
            status,
            shutdown,
            ended: watch::Sender::new(false),
            epochs: watch::Sender::new(0),
            leaderless: watch::Sender::new(false),
            auth_versions,
        })
    }

    /// Hands out changes until the store or this node stops, and then has all streams end: their
    /// clients find what is to come at other nodes. Run it as a task of its own.
    /// Streams that asked for a leader end once there has been none for `leader_wait`.
    pub async fn run(self: Arc<Self>, leader_wait: Duration) {
        let _end = EndStreams(&self.ended);
        tokio::select! {
            () = self.follow_images() => {}
            () = require_leader::monitor(
                self.status.clone(),
                leader_wait,
                &self.leaderless,
            ) => {}
        }
    }

    async fn follow_images(&self) {
        let mut images = self.images.clone();
        let mut status = self.status.clone();
        let mut shutdown = self.shutdown.clone();
        let mut epochs = self.epochs();
        let mut pacing = Pacing::default();
        loop {
            // Before the image: one of the era before is not taken for one of this.
            let epoch = *epochs.borrow_and_update();
            let image = images.borrow_and_update().clone();
            for before in self.uncompacted.take(image.revision()) {
                self.dispatch(&before, epoch).await;
                // Perhaps nobody else holds what its compaction removed.
                block_in_place(|| drop(before));
            }
            let started = Instant::now();
            let revisions = image.revision() - *self.published.borrow();
            let dispatched = Dispatched {
                revisions,
                woken_streams: self.dispatch(&image, epoch).await,
            };
            self.publish_auth_version(auth_version_of(&image));
            if let Some(pause) = pacing.pause_after(dispatched) {
                sleep_until(started + pause).await;
            }
            tokio::select! {
                changed = images.changed() => if changed.is_err() { return },
                // What was not handed out for it may be of the new one.
                _ = epochs.changed() => {}
                _ = status.wait_for(|status| status.role == Role::Stopped) => return,
                () = shutdown.requested() => return,
            }
        }
    }

    fn publish_auth_version(&self, version: AuthVersion) {
        self.auth_versions.send_if_modified(|current| {
            let changed = *current != version;
            *current = version;
            changed
        });
    }

    /// Tells when rights may have changed.
    pub(crate) fn auth_versions(&self) -> watch::Receiver<AuthVersion> {
        self.auth_versions.subscribe()
    }

    /// The mark of the newest image.
    pub(crate) fn auth_version(&self) -> AuthVersion {
        auth_version_of(&self.images.borrow())
    }

    /// The newest image.
    pub(crate) fn image(&self) -> Image {
        self.images.borrow().clone()
    }

    /// Follows the published revision.
    pub(crate) fn published(&self) -> watch::Receiver<i64> {
        self.published.subscribe()
    }

    /// Turns true when there is nothing to wait for any more.
    pub(crate) fn ended(&self) -> watch::Receiver<bool> {
        self.ended.subscribe()
    }

    /// Moves when the streams of before have to end, though others may begin.
    pub(crate) fn epochs(&self) -> watch::Receiver<u64> {
        self.epochs.subscribe()
    }

    /// Has all streams end, and hands out what comes after the newest image to those that begin from
    /// now on: the images do not go on from those of before.
    pub(crate) async fn reset(&self) {
        let mut registry = self.registry().await;
        *registry = Registry::default();
        drop(self.uncompacted.take(i64::MAX));
        self.published.send_replace(self.images.borrow().revision());
        self.epochs.send_modify(|epoch| *epoch += 1);
    }

    /// How many watchers there are, whether they are registered or still catch up.
    pub(crate) fn open_watchers(&self) -> usize {
        Arc::strong_count(&self.live_watchers) - 1
    }

    /// What a watcher holds while it is one.
    pub(crate) fn count_watcher(&self) -> Arc<()> {
        Arc::clone(&self.live_watchers)
    }

    /// Turns true when streams that want a leader have to end.
    pub(crate) fn leaderless(&self) -> watch::Receiver<bool> {
        self.leaderless.subscribe()
    }

    /// A name for a new watcher, used once.
    pub(crate) fn next_serial(&self) -> Serial {
        Serial(self.serials.fetch_add(1, Ordering::Relaxed))
    }

    /// To be held while a huge revision is read.
    pub(crate) async fn offload_permit(&self) -> SemaphorePermit<'_> {
        let permit = self.offload_permits.acquire().await;
        permit.expect("it is never closed")
    }

    /// Registers a watcher that has seen everything before `member.next`; from then on it finds
    /// every later event in its mailbox.
    pub(crate) async fn register(
        &self,
        filter: &WatchFilter,
        serial: Serial,
        member: Subscriber,
    ) -> Result<(), Behind> {
        let mut registry = self.registry().await;
        // Under the lock, so that no dispatch comes between this question and the registration.
        if member.next <= *self.published.borrow() {
            return Err(Behind);
        }
        registry.register(filter, serial, member);
        Ok(())
    }

    /// Lets go of a watcher, if it is registered. Never waits.
    pub(crate) fn unregister(&self, filter: &WatchFilter, serial: Serial) {
        self.departed().push((filter.clone(), serial));
        if let Ok(mut registry) = self.registry.try_lock() {
            self.remove_departed(&mut registry);
        }
    }

    /// Hands out everything after the published revision, up to the image's; nothing if another era began since
    /// `era`, for the image may be of a state that is no more. Returns how many streams that woke.
    async fn dispatch(&self, image: &Image, epoch: u64) -> usize {
        let mut registry = self.registry().await;
        if *self.epochs.borrow() != epoch {
            return 0;
        }
        if image.is_expensive_since(*self.published.borrow() + 1) {
            block_in_place(|| self.deliver(&mut registry, image))
        } else {
            self.deliver(&mut registry, image)
        }
    }

    fn deliver(&self, registry: &mut Registry, image: &Image) -> usize {
        let first = *self.published.borrow() + 1;
        let last = image.revision();
        if last < first {
            return 0;
        }
        let woken = match image.changes_since(first) {
            Ok(changes) => {
                let (mut touched, mut bytes) = (HashSet::new(), 0);
                for change in changes {
                    for changed in &change.events {
                        bytes += registry.collect(change.revision, changed, &mut touched);
                    }
                }
                // One value is a long job if many watchers each need their own copy.
                match bytes > INLINE_BYTES_MAX {
                    true => block_in_place(|| registry.deliver(first, last, &touched)),
                    false => registry.deliver(first, last, &touched),
                }
            }
            // The history between is gone: whoever watches finds that out by itself.
            Err(_compacted) => {
                registry.send_all_behind(first);
                0
            }
        };
        self.published.send_replace(last);
        woken
    }

    /// How many watchers are registered, and how many places take up room.
    #[cfg(test)]
    pub(crate) fn size(&self) -> (usize, usize) {
        let registry = self.registry.try_lock();
        registry.expect("no watcher comes or goes").size()
    }

    async fn registry(&self) -> tokio::sync::MutexGuard<'_, Registry> {
        let mut registry = self.registry.lock().await;
        self.remove_departed(&mut registry);
        registry
    }

    fn remove_departed(&self, registry: &mut Registry) {
        let departed = std::mem::take(&mut *self.departed());
        for (filter, serial) in departed {
            registry.unregister(&filter, serial);
        }
    }

    fn departed(&self) -> MutexGuard<'_, Vec<(WatchFilter, Serial)>> {
        self.departed.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

/// Has the streams end when it is dropped: also by a panic, or with its task.
struct EndStreams<'a>(&'a watch::Sender<bool>);

impl Drop for EndStreams<'_> {
    fn drop(&mut self) {
        self.0.send_replace(true);
    }
}

#[cfg(test)]
mod tests {
    use futures_util::FutureExt;
    use store_mvcc::KeyRange;

    use super::*;
    use crate::fixture::{hub, images, other_task_polls};

    #[test]
    fn others_go_on_beside_a_huge_revision() {
        let polls_during = |puts| {
            let (hub, mut images) = (hub(Image::default()), images(puts));
            other_task_polls(move || {
                let image = images.next().expect("they do not end");
                hub.dispatch(&image, 0).now_or_never().expect("nobody else");
            })
        };
        assert!(polls_during(3_000) > 0);
        assert_eq!(polls_during(30), 0);
    }

    fn everything() -> WatchFilter {
        WatchFilter {
            range: KeyRange::all(),
            puts: true,
            deletes: true,
            prev_kv: false,
        }
    }

    #[tokio::test]
    async fn who_comes_while_changes_are_handed_out_finds_them_in_history() {
        let hub = hub(Image::default());
        let (filter, next) = (everything(), hub.image().revision() + 1);
        let mailbox = Arc::default();
        let mut delivering = hub.registry().await;
        let mut joining =
            std::pin::pin!(hub.register(&filter, Serial(1), Subscriber { mailbox, next }));
        assert_eq!(joining.as_mut().now_or_never(), None);
        hub.deliver(&mut delivering, &images(1).next().unwrap());
        drop(delivering);
        assert_eq!(joining.await, Err(Behind));
    }

    #[tokio::test]
    async fn who_comes_or_goes_while_changes_are_handed_out_blocks_no_thread() {
        let hub = hub(Image::default());
        let filter = everything();
        let join = |serial| {
            let (mailbox, next) = (Arc::default(), 2);
            hub.register(&filter, Serial(serial), Subscriber { mailbox, next })
        };
        join(1).await.unwrap();
        let delivering = hub.registry().await;
        let mut joining = std::pin::pin!(join(2));
        assert_eq!(joining.as_mut().now_or_never(), None);
        hub.unregister(&filter, Serial(1));
        assert_eq!(delivering.size().0, 1);
        drop(delivering);
        assert_eq!(joining.await, Ok(()));
        assert_eq!(hub.size().0, 1);
    }

    #[tokio::test]
    async fn an_image_of_before_all_began_anew_is_not_handed_out() {
        let hub = hub(Image::default());
        let newest = || *hub.published().borrow();
        let (healthy, corrupt) = (newest(), images(1).nth(5).unwrap());
        let epoch = *hub.epochs().borrow();
        hub.reset().await;
        hub.dispatch(&corrupt, epoch).await;
        assert_eq!(newest(), healthy);
        hub.dispatch(&corrupt, epoch + 1).await;
        assert_eq!(newest(), corrupt.revision());
    }
}
