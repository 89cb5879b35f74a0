//! A stream of the store's images that pauses while the local state is corrupt.
//!
//! After a repair, consumers must rebuild whatever they derived from earlier images.

use std::time::Duration;

use store_mvcc::Image;
use store_raft::{Integrity, Store};
use tokio::sync::watch;
use tokio::time::{Instant, sleep_until};

/// The least time between images that differ only in the keys of the store's clients. Consumers
/// follow Skein's own keys, and need the others only to stay ahead of compactions.
const CLIENT_WRITES_INTERVAL: Duration = Duration::from_millis(100);

/// One consumer's position in the sequence of images.
pub struct ImageStream {
    images: watch::Receiver<Image>,
    own_changes: watch::Receiver<()>,
    yielded_at: Instant,
    integrity: watch::Receiver<Integrity>,
    /// The store's repair count when the last image was yielded.
    repairs: u64,
    /// There may be an image that has not been yielded yet.
    is_due: bool,
}

/// An image of a state that is not known to be corrupt.
pub struct VerifiedImage {
    pub image: Image,
    /// The state was repaired since the previous image, which may have been corrupt.
    pub repaired: bool,
}

impl ImageStream {
    /// Starts at the store's current image.
    pub fn of(store: &Store) -> Self {
        Self::new(store.images(), store.own_changes(), store.integrity())
    }

    fn new(
        images: watch::Receiver<Image>,
        own_changes: watch::Receiver<()>,
        integrity: watch::Receiver<Integrity>,
    ) -> Self {
        let repairs = integrity.borrow().repairs;
        Self {
            images,
            own_changes,
            yielded_at: Instant::now(),
            integrity,
            repairs,
            is_due: true,
        }
    }

    /// Waits until there may be a new image, and returns the newest. Never returns once the store
    /// has shut down. Cancel safe.
    pub async fn next(&mut self) -> VerifiedImage {
        match self.newest().await {
            Some(image) => image,
            None => std::future::pending().await,
        }
    }

    /// Returns `None` if the store has shut down.
    async fn newest(&mut self) -> Option<VerifiedImage> {
        loop {
            let (is_intact, repairs) = {
                let state = self.integrity.borrow_and_update();
                (state.corruption.is_none(), state.repairs)
            };
            let repaired = repairs != self.repairs;
            if is_intact && (self.is_due || repaired) {
                (self.is_due, self.repairs) = (false, repairs);
                self.own_changes.mark_unchanged();
                self.yielded_at = Instant::now();
                return Some(VerifiedImage {
                    image: self.images.borrow_and_update().clone(),
                    repaired,
                });
            }
            let any_change = async {
                sleep_until(self.yielded_at + CLIENT_WRITES_INTERVAL).await;
                self.images.changed().await
            };
            let changed = tokio::select! {
                changed = self.integrity.changed() => changed,
                changed = self.own_changes.changed() => changed,
                changed = any_change => changed,
            };
            changed.ok()?;
            self.is_due = true;
        }
    }
}

#[cfg(test)]
mod tests {
    use futures_util::FutureExt as _;
    use store_mvcc::{Command, Machine, Proposal, PutOp};

    use super::*;

    #[tokio::test]
    async fn writes_of_clients_are_delayed_and_own_changes_are_not() {
        let (images, own) = (watch::Sender::new(Image::default()), watch::Sender::new(()));
        let integrity = watch::Sender::new(Integrity::default());
        let mut stream =
            ImageStream::new(images.subscribe(), own.subscribe(), integrity.subscribe());
        stream.next().await;
        images.send_modify(|_| ());
        stream.yielded_at += Duration::from_secs(3600);
        assert!(stream.next().now_or_never().is_none());
        own.send_replace(());
        assert!(stream.next().now_or_never().is_some());
        images.send_modify(|_| ());
        stream.next().await;
    }

    #[tokio::test]
    async fn pauses_while_corrupt_and_flags_the_first_image_after_a_repair() {
        let (mut machine, images) = (Machine::new(), watch::Sender::new(Image::default()));
        let integrity = watch::Sender::new(Integrity::default());
        let own = watch::Sender::new(());
        let mut stream =
            ImageStream::new(images.subscribe(), own.subscribe(), integrity.subscribe());
        let mut next = || {
            let item = stream.newest().now_or_never();
            item.map(|verified| {
                verified
                    .map(|verified| (verified.image.revision(), verified.repaired))
                    .unwrap()
            })
        };
        let mut write = || {
            let outcome = machine.apply(&Proposal::new(Command::Put(PutOp::new("a", "b"))));
            outcome.result.unwrap();
            images.send_replace(machine.image());
            own.send_replace(());
            machine.image().revision()
        };
        let first = next().unwrap();
        assert_eq!((first.1, next()), (false, None));
        let second = write();
        assert_eq!((next(), next()), (Some((second, false)), None));

        integrity.send_modify(|state| state.corruption = Some("it differs".into()));
        write();
        assert_eq!(next(), None);
        let third = write();
        integrity.send_modify(|state| (state.corruption, state.repairs) = (None, 1));
        assert_eq!((next(), next()), (Some((third, true)), None));
        // A repair is reported even if the image is unchanged.
        integrity.send_modify(|state| state.repairs = 2);
        assert_eq!((next(), next()), (Some((third, true)), None));
    }
}
