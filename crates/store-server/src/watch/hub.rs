//! The hub: follows the store's images and hands each change to those who want it.
//!
//! Owns the published revision: every event up to it was handed out. Never
//! waits for a watcher, and keeps no history: what a watcher missed is in the image.

use std::collections::HashSet;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use lifecycle::{Shutdown, aside};
use store_mvcc::Image;
use store_raft::{RaftStatus, Role, Uncompacted};
use tokio::sync::{Semaphore, SemaphorePermit, watch};
use tokio::time::{Instant, sleep_until};

use crate::request::require_leader;

use super::batch::Wants;
use super::mailbox::Serial;
use super::pacing::{Dispatched, Pacing};
use super::registry::{Member, Registry};

/// Events that take more copying than this are encoded while Raft's tasks run on another thread.
const INLINE_BYTES_MAX: usize = 4 << 20;

/// So many watchers read a huge revision at a time. Each takes a thread, of which there are only so many, and holds
/// all that it encodes; others wait for their turn.
const ASIDE_MAX: usize = 4;

/// The meeting point of the store's changes and all watchers of this node.
#[derive(Debug)]
pub struct WatchHub {
    images: watch::Receiver<Image>,
    uncompacted: Uncompacted,
    /// Nobody who waits for it blocks a thread: a huge revision is handed out for long.
    registry: tokio::sync::Mutex<Registry>,
    /// Watchers that may still be registered. Whoever has the registry next lets go of them.
    gone: Mutex<Vec<(Wants, Serial)>>,
    /// The turns of those who read a huge revision.
    aside: Semaphore,
    /// Every event up to this revision is in the mailboxes of those who are registered.
    published: watch::Sender<i64>,
    /// How many watchers there ever were.
    serials: AtomicU64,
    /// Every watcher holds a clone.
    living: Arc<()>,
    status: watch::Receiver<RaftStatus>,
    shutdown: Shutdown,
    /// Whether nothing is handed out any more.
    ended: watch::Sender<bool>,
    /// Counts how often all had to begin anew.
    eras: watch::Sender<u64>,
    /// Whether there has been no leader for too long.
    leaderless: watch::Sender<bool>,
    /// Moves with users, roles and whether they count.
    rights: watch::Sender<AuthMark>,
}

/// While it is the same, everybody has the same rights.
pub(crate) type AuthMark = (bool, u64);

fn mark(image: &Image) -> AuthMark {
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
        let rights = watch::Sender::new(mark(&images.borrow()));
        let serials = AtomicU64::new(0);
        Arc::new(Self {
            images,
            uncompacted,
            registry: tokio::sync::Mutex::default(),
            gone: Mutex::default(),
            aside: Semaphore::new(ASIDE_MAX),
            published,
            serials,
            living: Arc::default(),
            status,
            shutdown,
            ended: watch::Sender::new(false),
            eras: watch::Sender::new(0),
            leaderless: watch::Sender::new(false),
            rights,
        })
    }

    /// Hands out changes until the store or this node stops, and then has all streams end: their
    /// clients find what is to come at other nodes. Run it as a task of its own.
    /// Streams that asked for a leader end once there has been none for `leader_wait`.
    pub async fn follow(self: Arc<Self>, leader_wait: Duration) {
        let _end = EndStreams(&self.ended);
        tokio::select! {
            () = self.follow_images() => {}
            () = require_leader::follow(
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
        let mut eras = self.eras();
        let mut pacing = Pacing::default();
        loop {
            // Before the image: one of the era before is not taken for one of this.
            let era = *eras.borrow_and_update();
            let image = images.borrow_and_update().clone();
            for before in self.uncompacted.take(image.revision()) {
                self.dispatch(&before, era).await;
                // Perhaps nobody else holds what its compaction removed.
                aside(|| drop(before));
            }
            let began = Instant::now();
            let revisions = image.revision() - *self.published.borrow();
            let dispatched = Dispatched {
                revisions,
                woken_streams: self.dispatch(&image, era).await,
            };
            self.tell_rights(mark(&image));
            if let Some(pause) = pacing.pause_after(dispatched) {
                sleep_until(began + pause).await;
            }
            tokio::select! {
                changed = images.changed() => if changed.is_err() { return },
                // What was not handed out for it may be of the new one.
                _ = eras.changed() => {}
                _ = status.wait_for(|status| status.role == Role::Stopped) => return,
                () = shutdown.requested() => return,
            }
        }
    }

    fn tell_rights(&self, mark: AuthMark) {
        self.rights.send_if_modified(|told| {
            let news = *told != mark;
            *told = mark;
            news
        });
    }

    /// Tells when rights may have changed.
    pub(crate) fn rights(&self) -> watch::Receiver<AuthMark> {
        self.rights.subscribe()
    }

    /// The mark of the newest image.
    pub(crate) fn auth_mark(&self) -> AuthMark {
        mark(&self.images.borrow())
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
    pub(crate) fn eras(&self) -> watch::Receiver<u64> {
        self.eras.subscribe()
    }

    /// Has all streams end, and hands out what comes after the newest image to those that begin from
    /// now on: the images do not go on from those of before.
    pub(crate) async fn begin_anew(&self) {
        let mut registry = self.registry().await;
        *registry = Registry::default();
        drop(self.uncompacted.take(i64::MAX));
        self.published.send_replace(self.images.borrow().revision());
        self.eras.send_modify(|era| *era += 1);
    }

    /// How many watchers there are, whether they are registered or still catch up.
    pub(crate) fn open_watchers(&self) -> usize {
        Arc::strong_count(&self.living) - 1
    }

    /// What a watcher holds while it is one.
    pub(crate) fn place(&self) -> Arc<()> {
        Arc::clone(&self.living)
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
    pub(crate) async fn turn_aside(&self) -> SemaphorePermit<'_> {
        let turn = self.aside.acquire().await;
        turn.expect("it is never closed")
    }

    /// Registers a watcher that has seen everything before `member.next`; from then on it finds
    /// every later event in its mailbox.
    pub(crate) async fn join(
        &self,
        wants: &Wants,
        serial: Serial,
        member: Member,
    ) -> Result<(), Behind> {
        let mut registry = self.registry().await;
        // Under the lock, so that no dispatch comes between this question and the registration.
        if member.next <= *self.published.borrow() {
            return Err(Behind);
        }
        registry.join(wants, serial, member);
        Ok(())
    }

    /// Lets go of a watcher, if it is registered. Never waits.
    pub(crate) fn leave(&self, wants: &Wants, serial: Serial) {
        self.gone().push((wants.clone(), serial));
        if let Ok(mut registry) = self.registry.try_lock() {
            self.forget_gone(&mut registry);
        }
    }

    /// Hands out everything after the published revision, up to the image's; nothing if another era began since
    /// `era`, for the image may be of a state that is no more. Returns how many streams that woke.
    async fn dispatch(&self, image: &Image, era: u64) -> usize {
        let mut registry = self.registry().await;
        if *self.eras.borrow() != era {
            return 0;
        }
        if image.is_long_since(*self.published.borrow() + 1) {
            aside(|| self.hand_out(&mut registry, image))
        } else {
            self.hand_out(&mut registry, image)
        }
    }

    fn hand_out(&self, registry: &mut Registry, image: &Image) -> usize {
        let first = *self.published.borrow() + 1;
        let last = image.revision();
        if last < first {
            return 0;
        }
        let woken = match image.changes_since(first) {
            Ok(changes) => {
                let (mut touched, mut bytes) = (HashSet::new(), 0);
                for change in changes {
                    for changed in &change.rows {
                        bytes += registry.collect(change.revision, changed, &mut touched);
                    }
                }
                // One value is a long job if many watchers each need their own copy.
                match bytes > INLINE_BYTES_MAX {
                    true => aside(|| registry.hand_out(first, last, &touched)),
                    false => registry.hand_out(first, last, &touched),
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
        self.forget_gone(&mut registry);
        registry
    }

    fn forget_gone(&self, registry: &mut Registry) {
        let gone = std::mem::take(&mut *self.gone());
        for (wants, serial) in gone {
            registry.leave(&wants, serial);
        }
    }

    fn gone(&self) -> MutexGuard<'_, Vec<(Wants, Serial)>> {
        self.gone.lock().unwrap_or_else(PoisonError::into_inner)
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
    use crate::fixture::{hub, images, others_run};

    #[test]
    fn others_go_on_beside_a_huge_revision() {
        let others_run_beside = |puts| {
            let (hub, mut images) = (hub(Image::default()), images(puts));
            others_run(move || {
                let image = images.next().expect("they do not end");
                hub.dispatch(&image, 0).now_or_never().expect("nobody else");
            })
        };
        assert!(others_run_beside(3_000) > 0);
        assert_eq!(others_run_beside(30), 0);
    }

    fn everything() -> Wants {
        Wants {
            range: KeyRange::all(),
            puts: true,
            deletes: true,
            prev_kv: false,
        }
    }

    #[tokio::test]
    async fn who_comes_while_changes_are_handed_out_finds_them_in_history() {
        let hub = hub(Image::default());
        let (wants, next) = (everything(), hub.image().revision() + 1);
        let mailbox = Arc::default();
        let mut handing_out = hub.registry().await;
        let mut joining = std::pin::pin!(hub.join(&wants, Serial(1), Member { mailbox, next }));
        assert_eq!(joining.as_mut().now_or_never(), None);
        hub.hand_out(&mut handing_out, &images(1).next().unwrap());
        drop(handing_out);
        assert_eq!(joining.await, Err(Behind));
    }

    #[tokio::test]
    async fn who_comes_or_goes_while_changes_are_handed_out_blocks_no_thread() {
        let hub = hub(Image::default());
        let wants = everything();
        let join = |serial| {
            let (mailbox, next) = (Arc::default(), 2);
            hub.join(&wants, Serial(serial), Member { mailbox, next })
        };
        join(1).await.unwrap();
        let handing_out = hub.registry().await;
        let mut joining = std::pin::pin!(join(2));
        assert_eq!(joining.as_mut().now_or_never(), None);
        hub.leave(&wants, Serial(1));
        assert_eq!(handing_out.size().0, 1);
        drop(handing_out);
        assert_eq!(joining.await, Ok(()));
        assert_eq!(hub.size().0, 1);
    }

    #[tokio::test]
    async fn an_image_of_before_all_began_anew_is_not_handed_out() {
        let hub = hub(Image::default());
        let newest = || *hub.published().borrow();
        let (sound, damaged) = (newest(), images(1).nth(5).unwrap());
        let era = *hub.eras().borrow();
        hub.begin_anew().await;
        hub.dispatch(&damaged, era).await;
        assert_eq!(newest(), sound);
        hub.dispatch(&damaged, era + 1).await;
        assert_eq!(newest(), damaged.revision());
    }
}
