//! Digests of the applied state, which the corruption check compares.
//!
//! A digest covers everything in a snapshot: keys with their history, leases, users, counters,
//! membership and the log position. Derived indexes are not covered, so corruption in one is
//! detected once it has produced a wrong key-value. Memory accounting is excluded, because it
//! depends on the build, and members with different builds must agree.
//!
//! A digest is computed from an image, so it blocks nothing, and it is throttled to a fraction of a
//! core.

use std::collections::VecDeque;
use std::io::{self, Write};
use std::sync::{Arc, Weak};
use std::{fmt, thread};

use crc32fast::Hasher;
use prost::Message;
use store_api::skeinpb as pb;
use tokio::sync::watch;
use tokio::time::Instant;

use crate::state_machine::State;
use crate::{snapshot, wire};

/// The digest format. Increment it whenever the same state would produce a different digest.
const FORMAT: u32 = 1;

/// The computation pauses after this many bytes.
const STRIDE_BYTES: usize = 2 << 20;
/// Each pause is this multiple of the time just spent, which limits it to a fifth of a core.
const PAUSE_FACTOR: u32 = 4;

/// How many recent digests are kept for the leader to request.
const RETAINED: usize = 4;

/// The digest of the state at one log index.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct Digest {
    pub(crate) index: u64,
    pub(crate) format: u32,
    pub(crate) crc32: u32,
    pub(crate) length: u64,
}

impl fmt::Display for Digest {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{:08x} of {} bytes", self.crc32, self.length)
    }
}

impl Digest {
    /// Computes the digest of `state`. `pause` is called periodically, and can abort with an error.
    /// Blocks.
    pub(crate) fn of(state: &State, pause: impl FnMut() -> io::Result<()>) -> io::Result<Self> {
        let mut sum = DigestWriter {
            crc: Hasher::new(),
            length: 0,
            stride: 0,
            pause,
        };
        sum.write_all(&wire::meta_to_pb(&state.meta()).encode_to_vec())?;
        snapshot::write_records(&state.image, &mut sum)?;
        snapshot::write_receipts(&state.receipts, &mut sum)?;
        Ok(Self {
            index: state.applied_index(),
            format: FORMAT,
            crc32: sum.crc.finalize(),
            length: sum.length,
        })
    }

    /// Whether this build can compare digests of this format.
    pub(crate) fn has_known_format(&self) -> bool {
        self.format == FORMAT
    }
}

struct DigestWriter<F> {
    crc: Hasher,
    length: u64,
    /// Bytes since the last pause.
    stride: usize,
    pause: F,
}

impl<F: FnMut() -> io::Result<()>> Write for DigestWriter<F> {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        self.crc.update(bytes);
        self.length += bytes.len() as u64;
        self.stride += bytes.len();
        if self.stride >= STRIDE_BYTES {
            self.stride = 0;
            (self.pause)()?;
        }
        Ok(bytes.len())
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}

/// A cloneable handle to this member's most recent digests.
#[derive(Clone)]
pub(crate) struct Digests {
    /// Each with the [`State::generation`] that it was computed in. Digests of a replaced state are
    /// ignored.
    recent: Arc<watch::Sender<VecDeque<(u64, Digest)>>>,
    states: watch::Receiver<State>,
}

impl Digests {
    pub(crate) fn new(states: watch::Receiver<State>) -> Self {
        let recent = Arc::new(watch::Sender::new(VecDeque::new()));
        Self { recent, states }
    }

    /// The newest state.
    pub(crate) fn state(&self) -> State {
        self.states.borrow().clone()
    }

    /// The digest at log index `index`, if this member has it.
    pub(crate) fn at(&self, index: u64) -> Option<Digest> {
        let now = self.states.borrow().generation;
        let kept = self.recent.borrow();
        let mut kept = kept.iter().filter(|(generation, _)| *generation == now);
        let found = kept.find(|(_, digest)| digest.index == index);
        found.map(|(_, digest)| *digest)
    }

    /// Waits for the digest at `index`. Returns `None` if a snapshot or a repair moved this member
    /// past that index.
    pub(crate) async fn wait_for(&self, index: u64) -> Option<Digest> {
        let (mut recent, mut states) = (self.recent.subscribe(), self.states.clone());
        loop {
            recent.mark_unchanged();
            states.mark_unchanged();
            if let Some(digest) = self.at(index) {
                return Some(digest);
            }
            if index <= self.states.borrow().base_index {
                return None;
            }
            let changed = tokio::select! {
                changed = recent.changed() => changed,
                changed = states.changed() => changed,
            };
            if changed.is_err() {
                std::future::pending().await
            }
        }
    }

    pub(super) fn push(&self, generation: u64, digest: Digest) {
        self.recent.send_modify(|kept| {
            kept.push_front((generation, digest));
            kept.truncate(RETAINED);
        });
    }
}

/// Computes a digest at each checkpoint. Runs until the store is dropped.
pub(crate) async fn run(checkpoints: watch::Sender<Option<State>>, digests: Digests) {
    let mut receiver = checkpoints.subscribe();
    // Aborts a running computation when this task ends.
    let alive = Arc::new(());
    while receiver.changed().await.is_ok() {
        // Take the state out of the channel, where it would keep old versions in memory.
        let mut taken = None;
        checkpoints.send_if_modified(|newest| {
            taken = newest.take();
            false
        });
        let Some(state) = taken else { continue };
        let (generation, alive) = (state.generation, Arc::downgrade(&alive));
        let walk = host::spawn_blocking(move || compute_paced(&state, &alive));
        let Ok(Ok(digest)) = walk.await else { return };
        digests.push(generation, digest);
    }
}

fn compute_paced(state: &State, alive: &Weak<()>) -> io::Result<Digest> {
    let mut started = Instant::now();
    Digest::of(state, || {
        if alive.strong_count() == 0 {
            // Any kind but `Interrupted`, which `write_all` retries.
            return Err(io::ErrorKind::BrokenPipe.into());
        }
        thread::sleep(started.elapsed() * PAUSE_FACTOR);
        started = Instant::now();
        Ok(())
    })
}

pub(crate) fn digest_to_pb(digest: &Digest) -> pb::StateDigest {
    let Digest {
        index,
        format: form,
        crc32,
        length,
    } = *digest;
    pb::StateDigest {
        index,
        form,
        crc32,
        length,
    }
}

pub(crate) fn digest_from_pb(digest: Option<pb::StateDigest>) -> Option<Digest> {
    digest.map(|digest| Digest {
        index: digest.index,
        format: digest.form,
        crc32: digest.crc32,
        length: digest.length,
    })
}

#[cfg(test)]
mod tests {
    use std::pin::pin;

    use futures_util::FutureExt as _;
    use store_mvcc::{Command, GrantOp, Image, Machine, Proposal, PutOp, TickOp};

    use super::*;

    fn digest(image: Image) -> Digest {
        let state = State {
            image,
            ..State::empty()
        };
        Digest::of(&state, || Ok(())).unwrap()
    }

    fn machine(value: &'static str) -> Machine {
        let mut machine = Machine::new();
        apply(&mut machine, Command::Put(PutOp::new("a", value)));
        apply(&mut machine, Command::Put(PutOp::new("a", "newest")));
        machine
    }

    fn apply(machine: &mut Machine, command: Command) {
        machine.apply(&Proposal::new(command)).result.unwrap();
    }

    #[test]
    fn equal_states_have_equal_digests() {
        let image = machine("v").image();
        let rebuilt =
            Image::from_key_values(image.meta(), image.key_values().cloned(), []).unwrap();
        assert_eq!(digest(image), digest(rebuilt));
    }

    /// If this digest changes, increment `FORMAT`, or members with different builds will report
    /// each other as corrupt.
    #[test]
    fn the_digest_is_stable_across_builds() {
        let text = digest(machine("v").image()).to_string();
        assert_eq!((FORMAT, text.as_str()), (1, "e5883250 of 57 bytes"));
    }

    #[test]
    fn the_digest_covers_every_part_of_the_state() {
        let mut seen = vec![digest(Image::default()), digest(machine("v").image())];
        let mut note = |machine: &Machine| {
            let digest = digest(machine.image());
            assert!(!seen.contains(&digest), "after {} others", seen.len());
            seen.push(digest);
        };
        // Only the history differs.
        note(&machine("w"));
        let mut machine = machine("v");
        let (id, ttl, age_ms) = (7, 60, 0);
        apply(&mut machine, Command::Grant(GrantOp { id, ttl, age_ms }));
        note(&machine);
        let (from_ms, advance_ms, term) = (0, 500, 0);
        apply(
            &mut machine,
            Command::Tick(TickOp {
                from_ms,
                advance_ms,
                term,
            }),
        );
        note(&machine);
        apply(&mut machine, Command::Compact { revision: 3 });
        note(&machine);
    }

    #[test]
    fn does_not_wait_for_a_skipped_checkpoint() {
        let states = watch::Sender::new(State::empty());
        let digests = Digests::new(states.subscribe());
        let mut waits = pin!(digests.wait_for(7));
        assert_eq!(waits.as_mut().now_or_never(), None, "still pending");
        // The state was replaced at an earlier index, so the checkpoint will still be applied.
        states.send_modify(|state| state.base_index = 6);
        assert_eq!(waits.as_mut().now_or_never(), None, "still pending");
        states.send_modify(|state| state.base_index = 7);
        assert_eq!(waits.now_or_never(), Some(None));
    }

    #[test]
    fn the_computation_aborts_when_the_store_is_dropped() {
        let mut machine = Machine::new();
        let value = vec![b'x'; STRIDE_BYTES];
        let put = PutOp {
            key: "a".into(),
            value: value.into(),
            ..PutOp::default()
        };
        apply(&mut machine, Command::Put(put));
        let state = State {
            image: machine.image(),
            ..State::empty()
        };
        let alive = Arc::new(());
        assert!(compute_paced(&state, &Arc::downgrade(&alive)).is_ok());
        let gone = Arc::downgrade(&alive);
        drop(alive);
        assert!(compute_paced(&state, &gone).is_err());
    }
}
