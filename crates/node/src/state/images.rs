//! The store's images, for those on this node who make something of each.
//!
//! Owns which image counts: none of a damaged state, and what came of such a one before it was found out is
//! to be doubted. Never makes anything of them.

use std::sync::Arc;
use std::sync::atomic::Ordering;

use store_mvcc::Image;
use store_raft::{Soundness, Store};
use tokio::sync::watch;

use crate::runtime::parts::Parts;

/// One follower's way from image to image.
pub(crate) struct Images {
    images: watch::Receiver<Image>,
    soundness: watch::Receiver<Soundness>,
    /// How often the state had healed when the last image was given.
    heals: u64,
    /// There may be something that was not given yet.
    is_due: bool,
}

/// An image that counts.
pub(crate) struct Sound {
    pub(crate) image: Image,
    /// Those before came of a damaged state: what was made of them is to be made anew.
    pub(crate) healed: bool,
}

impl Images {
    /// From the newest one on.
    pub(crate) fn of(store: &Store) -> Self {
        Self::new(store.images(), store.soundness())
    }

    fn new(images: watch::Receiver<Image>, soundness: watch::Receiver<Soundness>) -> Self {
        let heals = soundness.borrow().heals;
        Self {
            images,
            soundness,
            heals,
            is_due: true,
        }
    }

    /// The newest image, when there may be news. While the state is damaged, what is in force stands, as
    /// without a store; and for ever once the node stops. Nothing is lost where this is dropped.
    pub(crate) async fn next(&mut self, parts: &Arc<Parts>) -> Sound {
        let sound = self.newest().await;
        match sound.filter(|_| !parts.stopping.load(Ordering::Relaxed)) {
            Some(sound) => sound,
            None => std::future::pending().await,
        }
    }

    /// `None`: the store has ended.
    async fn newest(&mut self) -> Option<Sound> {
        loop {
            let (is_sound, heals) = {
                let known = self.soundness.borrow_and_update();
                (known.damage.is_none(), known.heals)
            };
            let healed = heals != self.heals;
            if is_sound && (self.is_due || healed) {
                (self.is_due, self.heals) = (false, heals);
                return Some(Sound {
                    image: self.images.borrow_and_update().clone(),
                    healed,
                });
            }
            let changed = tokio::select! {
                changed = self.soundness.changed() => changed,
                changed = self.images.changed() => changed,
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

    #[test]
    fn a_damaged_state_gives_nothing_and_a_healed_one_says_so() {
        let (mut machine, images) = (Machine::new(), watch::Sender::new(Image::default()));
        let soundness = watch::Sender::new(Soundness::default());
        let mut followed = Images::new(images.subscribe(), soundness.subscribe());
        let mut next = || {
            let given = followed.newest().now_or_never();
            given.map(|sound| {
                sound
                    .map(|sound| (sound.image.revision(), sound.healed))
                    .unwrap()
            })
        };
        let mut write = || {
            let outcome = machine.apply(&Proposal::new(Command::Put(PutOp::new("a", "b"))));
            outcome.result.unwrap();
            images.send_replace(machine.image());
            machine.image().revision()
        };
        let first = next().unwrap();
        assert_eq!((first.1, next()), (false, None));
        let second = write();
        assert_eq!((next(), next()), (Some((second, false)), None));

        soundness.send_modify(|known| known.damage = Some("it differs".into()));
        write();
        assert_eq!(next(), None);
        let third = write();
        soundness.send_modify(|known| (known.damage, known.heals) = (None, 1));
        assert_eq!((next(), next()), (Some((third, true)), None));
        // Also where the image is the same as before.
        soundness.send_modify(|known| known.heals = 2);
        assert_eq!((next(), next()), (Some((third, true)), None));
    }
}
