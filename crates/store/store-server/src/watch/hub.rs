//! The watch hub: follows the store's images and delivers each change to the matching watchers.
//!
//! Every event up to the published revision has been delivered. The hub never waits for a watcher
//! and keeps no history: a watcher that falls behind reads from the image.

use std::collections::HashSet;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::Duration;

use bytes::Bytes;
use lifecycle::{Shutdown, block_in_place};
use parking_lot::{Mutex, MutexGuard};
use store_mvcc::{Image, KeyRange};
use store_raft::{RaftStatus, Role, Uncompacted};
use tokio::sync::{Semaphore, SemaphorePermit, watch};
use tokio::time::{Instant, sleep_until};

use super::batch::WatchFilter;
use super::mailbox::Serial;
use super::pacing::{Dispatched, Pacing};
use super::registry::{Registry, Subscriber};
use crate::request::require_leader;

/// Above this many bytes to copy, events are encoded off the runtime thread.
const INLINE_BYTES_MAX: usize = 4 << 20;

/// The most watchers that read a huge revision concurrently; others wait. Each takes a blocking
/// thread and holds everything that it encodes in memory.
const OFFLOADED_READS_MAX: usize = 4;

/// Delivers the store's changes to all watchers on this node.
#[derive(Debug)]
pub struct WatchHub {
    images: watch::Receiver<Image>,
    uncompacted: Uncompacted,
    /// An async mutex, because delivering a huge revision holds it for a long time.
    registry: tokio::sync::Mutex<Registry>,
    /// Watchers that have left but may still be registered. The next holder of `registry` removes
    /// them.
    departed: Mutex<Vec<(WatchFilter, Serial)>>,
    offload_permits: Semaphore,
    /// Every event up to this revision is in the mailboxes of the registered watchers.
    published: watch::Sender<i64>,
    /// The compact revision of the last image that was dispatched.
    compacted: watch::Sender<i64>,
    /// The next [`Serial`].
    serials: AtomicU64,
    /// Every watcher holds a clone, so the reference count gives their number.
    live_watchers: Arc<()>,
    status: watch::Receiver<RaftStatus>,
    shutdown: Shutdown,
    /// Whether delivery has stopped.
    ended: watch::Sender<bool>,
    /// Incremented by every [`WatchHub::reset`].
    epochs: watch::Sender<u64>,
    /// The state is corrupt, so new streams must close too.
    is_suspended: AtomicBool,
    /// Whether there has been no leader for the grace period.
    leaderless: watch::Sender<bool>,
    auth_versions: watch::Sender<AuthVersion>,
    /// The prefixes whose policy declares JSON values.
    json_prefixes: watch::Sender<Vec<Bytes>>,
}

/// Whether auth is enabled, and the auth revision. Permissions can change only when this does.
pub(crate) type AuthVersion = (bool, u64);

fn auth_version_of(image: &Image) -> AuthVersion {
    (image.auth().is_enabled(), image.auth().revision())
}

/// The watcher is behind the published revision and must read history first.
#[derive(Debug, PartialEq, Eq)]
pub(crate) struct Behind;

impl WatchHub {
    /// Creates a hub for a store's `images`. `uncompacted` holds revisions that were compacted
    /// before an image with them was published. Nothing is delivered until [`WatchHub::run`] runs.
    pub fn new(
        images: watch::Receiver<Image>,
        uncompacted: Uncompacted,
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
            compacted: watch::Sender::new(0),
            serials,
            live_watchers: Arc::default(),
            status,
            shutdown,
            ended: watch::Sender::new(false),
            epochs: watch::Sender::new(0),
            is_suspended: AtomicBool::new(false),
            leaderless: watch::Sender::new(false),
            auth_versions,
            json_prefixes: watch::Sender::default(),
        })
    }

    /// Delivers changes until the store or the node stops, then closes all streams so that their
    /// clients move to other nodes. Run it as its own task. Streams that require a leader are
    /// closed once there has been none for `leader_wait`.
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
            // Read the epoch before the image, so that an old image is never paired with a new
            // epoch.
            let epoch = *epochs.borrow_and_update();
            let image = images.borrow_and_update().clone();
            for before in self.uncompacted.take(image.revision()) {
                self.dispatch(&before, epoch).await;
                // This may be the last reference to the compacted versions, and freeing them takes
                // time.
                block_in_place(|| drop(before));
            }
            let started = Instant::now();
            let revisions = image.revision() - *self.published.borrow();
            let dispatched = Dispatched {
                revisions,
                woken_streams: self.dispatch(&image, epoch).await,
            };
            self.publish_auth_version(auth_version_of(&image));
            self.publish_json_prefixes(&image);
            let compacted = image.compact_revision();
            (self.compacted).send_if_modified(|it| std::mem::replace(it, compacted) != compacted);
            if let Some(pause) = pacing.pause_after(dispatched) {
                sleep_until(started + pause).await;
            }
            tokio::select! {
                changed = images.changed() => if changed.is_err() { return },
                // An image that was skipped as outdated may belong to the new epoch.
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

    fn publish_json_prefixes(&self, image: &Image) {
        let policies = image.key_policies().iter().filter(|it| it.is_json);
        let prefixes = policies.map(|it| &it.prefix);
        if !prefixes.clone().eq(self.json_prefixes.borrow().iter()) {
            self.json_prefixes.send_replace(prefixes.cloned().collect());
        }
    }

    /// Changes whenever a document may have changed without a change of its keys.
    pub(crate) fn json_prefixes(&self) -> watch::Receiver<Vec<Bytes>> {
        self.json_prefixes.subscribe()
    }

    /// Changes whenever permissions may have changed.
    pub(crate) fn auth_versions(&self) -> watch::Receiver<AuthVersion> {
        self.auth_versions.subscribe()
    }

    /// The auth version of the newest image.
    pub(crate) fn auth_version(&self) -> AuthVersion {
        auth_version_of(&self.images.borrow())
    }

    /// The newest image.
    pub(crate) fn image(&self) -> Image {
        self.images.borrow().clone()
    }

    /// Subscribes to the published revision.
    pub(crate) fn published(&self) -> watch::Receiver<i64> {
        self.published.subscribe()
    }

    /// Subscribes to the compact revision.
    pub(crate) fn compacted(&self) -> watch::Receiver<i64> {
        self.compacted.subscribe()
    }

    /// Becomes true when delivery has stopped.
    pub(crate) fn ended(&self) -> watch::Receiver<bool> {
        self.ended.subscribe()
    }

    /// Changes when existing streams must close, although new ones may open.
    pub(crate) fn epochs(&self) -> watch::Receiver<u64> {
        self.epochs.subscribe()
    }

    /// Closes all streams and restarts delivery from the newest image. Called when the images no
    /// longer continue the previous history.
    pub(crate) async fn reset(&self) {
        let mut registry = self.registry().await;
        *registry = Registry::default();
        drop(self.uncompacted.take(i64::MAX));
        self.published.send_replace(self.images.borrow().revision());
        self.epochs.send_modify(|epoch| *epoch += 1);
        self.is_suspended.store(false, Ordering::SeqCst);
    }

    /// Closes all streams, and any that open before the next [`WatchHub::reset`].
    pub(crate) fn suspend(&self) {
        self.is_suspended.store(true, Ordering::SeqCst);
        self.epochs.send_modify(|epoch| *epoch += 1);
    }

    pub(crate) fn is_suspended(&self) -> bool {
        self.is_suspended.load(Ordering::SeqCst)
    }

    /// The number of watchers, whether registered or still catching up.
    pub(crate) fn open_watchers(&self) -> usize {
        Arc::strong_count(&self.live_watchers) - 1
    }

    /// The ranges of the watchers that have caught up, with their numbers. A range may repeat.
    pub(crate) async fn watched_ranges(&self) -> Vec<(KeyRange, usize)> {
        let mut registry = self.registry.lock().await;
        self.remove_departed(&mut registry);
        block_in_place(|| registry.ranges())
    }

    /// Counts a watcher for as long as it holds the result.
    pub(crate) fn count_watcher(&self) -> Arc<()> {
        Arc::clone(&self.live_watchers)
    }

    /// Becomes true when streams that require a leader must close.
    pub(crate) fn leaderless(&self) -> watch::Receiver<bool> {
        self.leaderless.subscribe()
    }

    /// A unique serial for a new watcher.
    pub(crate) fn next_serial(&self) -> Serial {
        Serial(self.serials.fetch_add(1, Ordering::Relaxed))
    }

    /// A permit to hold while reading a huge revision.
    pub(crate) async fn offload_permit(&self) -> SemaphorePermit<'_> {
        let permit = self.offload_permits.acquire().await;
        permit.expect("the semaphore is never closed")
    }

    /// Registers a watcher that has seen everything before `next`. All later events go to its
    /// mailbox.
    pub(crate) async fn register(
        &self,
        filter: &WatchFilter,
        serial: Serial,
        member: Subscriber,
    ) -> Result<(), Behind> {
        let mut registry = self.registry().await;
        // Checked under the lock, so that no dispatch runs between the check and the registration.
        if member.next <= *self.published.borrow() {
            return Err(Behind);
        }
        registry.register(filter, serial, member);
        Ok(())
    }

    /// Removes a watcher, if it is registered. Never waits.
    pub(crate) fn unregister(&self, filter: &WatchFilter, serial: Serial) {
        self.departed().push((filter.clone(), serial));
        if let Ok(mut registry) = self.registry.try_lock() {
            self.remove_departed(&mut registry);
        }
    }

    /// Delivers the changes from the published revision up to the image's, and returns how many
    /// streams that woke. Does nothing if the epoch is no longer `epoch`, because the image may
    /// then be from a replaced state.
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
            // A watcher that waits for a skipped revision finds that out when it reads history.
            Ok(_) if image.last_skip() >= first => {
                registry.send_all_behind(first);
                0
            }
            Ok(changes) => {
                let (mut touched, mut bytes) = (HashSet::new(), 0);
                for change in changes {
                    for changed in &change.events {
                        bytes += registry.collect(change.revision, changed, &mut touched);
                    }
                }
                // Even one value is slow to encode if many filters each need their own copy.
                match bytes > INLINE_BYTES_MAX {
                    true => block_in_place(|| registry.deliver(first, last, &touched)),
                    false => registry.deliver(first, last, &touched),
                }
            }
            // The history in between is compacted. Each watcher finds that out when it reads
            // history.
            Err(_compacted) => {
                registry.send_all_behind(first);
                0
            }
        };
        self.published.send_replace(last);
        woken
    }

    /// The number of registered watchers, and of index entries.
    #[cfg(test)]
    pub(crate) fn size(&self) -> (usize, usize) {
        let registry = self.registry.try_lock();
        registry.expect("the registry is not locked").size()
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
        self.departed.lock()
    }
}

/// Closes all streams when dropped, including on a panic or when the task is aborted.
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
    use crate::fixture::{hands_off_worker, hub, images};

    #[test]
    fn other_tasks_run_while_a_huge_revision_is_dispatched() {
        let hands_off = |puts| {
            let (hub, mut images) = (hub(Image::default()), images(puts));
            hands_off_worker(move || {
                let image = images.next().expect("the iterator is endless");
                hub.dispatch(&image, 0)
                    .now_or_never()
                    .expect("the registry is not locked");
            })
        };
        assert!(hands_off(3_000));
        assert!(!hands_off(30));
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
    async fn a_watcher_that_registers_during_a_dispatch_reads_it_from_history() {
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
    async fn registering_or_leaving_during_a_dispatch_blocks_no_thread() {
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
    async fn an_image_from_before_a_reset_is_not_dispatched() {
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
