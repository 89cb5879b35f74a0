//! Fragmentation and reassembly of messages that exceed one datagram.
//!
//! Each fragment has a header of message number, index and count. Reassembly memory is bounded, and
//! only authenticated fragments reach it.

use std::borrow::Cow;
use std::collections::HashMap;
use std::time::{Duration, Instant};

use crate::crypto::datagram::{BootId, DATAGRAM_MAX, OVERHEAD};

/// Maximum message size. Chitchat's own limit is slightly over 65,507 bytes.
pub(crate) const MESSAGE_MAX: usize = 64 * 1024;

/// Size of the fragment header, in bytes.
pub(crate) const FRAGMENT_HEADER: usize = 6;

/// Payload size of every fragment except the last.
const FRAGMENT_BYTES: usize = DATAGRAM_MAX - OVERHEAD - FRAGMENT_HEADER;

/// Maximum fragments per message; must fit in the bits of `Partial::missing`.
const FRAGMENTS_MAX: usize = MESSAGE_MAX.div_ceil(FRAGMENT_BYTES);
const _: () = assert!(FRAGMENTS_MAX < 64);

/// Maximum number of incomplete messages (4 MiB in total). At the limit the oldest is dropped.
const PARTIALS_MAX: usize = 64;

/// An incomplete message is dropped after this time; gossip will resend its contents.
const REASSEMBLY_TIMEOUT: Duration = Duration::from_secs(2);

/// Splits a message of at most [`MESSAGE_MAX`] bytes into fragment headers and payloads. `number`
/// is the sender's sequence number for it.
pub(crate) fn split(
    number: u32,
    message: &[u8],
) -> impl ExactSizeIterator<Item = ([u8; FRAGMENT_HEADER], &[u8])> {
    debug_assert!(
        message.len() <= MESSAGE_MAX,
        "the caller drops oversized messages"
    );
    let count = message.len().div_ceil(FRAGMENT_BYTES);
    message
        .chunks(FRAGMENT_BYTES)
        .enumerate()
        .map(move |(index, bytes)| {
            let [a, b, c, d] = number.to_be_bytes();
            ([a, b, c, d, index as u8, count as u8], bytes)
        })
}

/// The result of adding a fragment.
#[derive(Debug, PartialEq, Eq)]
pub(crate) enum Reassembly<'a> {
    /// The message is complete.
    Complete(Cow<'a, [u8]>),
    /// More fragments are needed.
    Incomplete,
    /// The fragment is inconsistent with its message; a correct sender never produces it.
    Invalid,
}

/// Holds incomplete messages.
#[derive(Debug, Default)]
pub(crate) struct Reassembler {
    partials: HashMap<(BootId, u32), Partial>,
}

#[derive(Debug)]
struct Partial {
    bytes: Vec<u8>,
    count: usize,
    /// One bit for each fragment that has not arrived.
    missing: u64,
    since: Instant,
}

impl Reassembler {
    /// Adds a fragment from the sender `boot`.
    pub(crate) fn add<'a>(
        &mut self,
        boot: BootId,
        fragment: &'a [u8],
        now: Instant,
    ) -> Reassembly<'a> {
        let Some((&[a, b, c, d, index, count], bytes)) = fragment.split_first_chunk() else {
            return Reassembly::Invalid;
        };
        let (index, count) = (usize::from(index), usize::from(count));
        let last = index + 1 == count;
        let fits = if last {
            (1..=FRAGMENT_BYTES).contains(&bytes.len())
        } else {
            bytes.len() == FRAGMENT_BYTES
        };
        if index >= count || count > FRAGMENTS_MAX || !fits {
            return Reassembly::Invalid;
        }
        if count == 1 {
            return Reassembly::Complete(Cow::Borrowed(bytes));
        }
        let key = (boot, u32::from_be_bytes([a, b, c, d]));
        if !self.partials.contains_key(&key) {
            self.evict_if_full();
        }
        let partial = self.partials.entry(key).or_insert_with(|| Partial {
            bytes: vec![0; count * FRAGMENT_BYTES],
            count,
            missing: (1 << count) - 1,
            since: now,
        });
        if partial.count != count || partial.missing & (1 << index) == 0 {
            return Reassembly::Invalid;
        }
        let at = index * FRAGMENT_BYTES;
        partial.bytes[at..at + bytes.len()].copy_from_slice(bytes);
        partial.missing &= !(1 << index);
        if last {
            partial.bytes.truncate(at + bytes.len());
        }
        if partial.missing != 0 {
            return Reassembly::Incomplete;
        }
        match self.partials.remove(&key) {
            Some(complete) => Reassembly::Complete(Cow::Owned(complete.bytes)),
            None => Reassembly::Incomplete,
        }
    }

    /// Drops the messages that have timed out and returns their number.
    pub(crate) fn expire(&mut self, now: Instant) -> usize {
        let before = self.partials.len();
        self.partials
            .retain(|_, partial| now.duration_since(partial.since) <= REASSEMBLY_TIMEOUT);
        before - self.partials.len()
    }

    fn evict_if_full(&mut self) {
        if self.partials.len() < PARTIALS_MAX {
            return;
        }
        let oldest = self
            .partials
            .iter()
            .min_by_key(|(_, partial)| partial.since);
        if let Some(key) = oldest.map(|(key, _)| *key) {
            self.partials.remove(&key);
        }
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    const BOOT: BootId = BootId([1; 16]);

    fn fragments(number: u32, message: &[u8]) -> Vec<Vec<u8>> {
        split(number, message)
            .map(|(header, bytes)| [&header[..], bytes].concat())
            .collect()
    }

    fn message(length: usize) -> Vec<u8> {
        (0..length).map(|n| (n % 251) as u8).collect()
    }

    #[test]
    fn the_longest_message_fits() {
        let long = message(MESSAGE_MAX);
        let fragments = fragments(1, &long);
        assert_eq!(fragments.len(), FRAGMENTS_MAX);
        assert!(
            fragments
                .iter()
                .all(|fragment| fragment.len() + OVERHEAD <= DATAGRAM_MAX)
        );
    }

    #[test]
    fn inconsistent_fragments_are_rejected() {
        let mut reassembler = Reassembler::default();
        let now = Instant::now();
        let full = vec![0; FRAGMENT_BYTES];
        let fragment =
            |index: u8, count: u8, bytes: &[u8]| [&[0, 0, 0, 9, index, count], bytes].concat();
        for bad in [
            vec![],
            vec![0; FRAGMENT_HEADER - 1],
            fragment(0, 0, b"x"),
            fragment(0, 1, b""),
            fragment(1, 1, b"x"),
            fragment(0, 2, b"short"),
            fragment(0, 255, &full),
            fragment(0, 1, &vec![0; FRAGMENT_BYTES + 1]),
        ] {
            assert_eq!(
                reassembler.add(BOOT, &bad, now),
                Reassembly::Invalid,
                "{:?}",
                &bad[..bad.len().min(9)]
            );
        }
        assert_eq!(
            reassembler.add(BOOT, &fragment(0, 3, &full), now),
            Reassembly::Incomplete
        );
        assert_eq!(
            reassembler.add(BOOT, &fragment(1, 2, b"x"), now),
            Reassembly::Invalid,
            "another count"
        );
        assert_eq!(
            reassembler.add(BOOT, &fragment(2, 3, b"x"), now),
            Reassembly::Incomplete
        );
        assert_eq!(
            reassembler.add(BOOT, &fragment(2, 3, b"xy"), now),
            Reassembly::Invalid,
            "twice"
        );
    }

    #[test]
    fn incomplete_messages_are_bounded_in_number_and_time() {
        let mut reassembler = Reassembler::default();
        let start = Instant::now();
        let long = message(FRAGMENT_BYTES * 2);
        for number in 0..=PARTIALS_MAX as u32 {
            let now = start + Duration::from_millis(number.into());
            assert_eq!(
                reassembler.add(BOOT, &fragments(number, &long)[0], now),
                Reassembly::Incomplete
            );
        }
        assert_eq!(reassembler.partials.len(), PARTIALS_MAX);
        let second = &fragments(0, &long)[1];
        assert_eq!(
            reassembler.add(BOOT, second, start),
            Reassembly::Incomplete,
            "the oldest was evicted"
        );
        assert_eq!(reassembler.expire(start + REASSEMBLY_TIMEOUT), 0);
        assert_eq!(
            reassembler.expire(start + REASSEMBLY_TIMEOUT + Duration::from_secs(1)),
            PARTIALS_MAX
        );
    }

    proptest! {
        #[test]
        fn fragments_reassemble_in_any_order(
            case in (1usize..=MESSAGE_MAX).prop_flat_map(|length| {
                let order: Vec<usize> = (0..length.div_ceil(FRAGMENT_BYTES)).collect();
                (Just(length), Just(order).prop_shuffle())
            }),
        ) {
            let (length, order) = case;
            let long = message(length);
            let fragments = fragments(7, &long);
            let mut reassembler = Reassembler::default();
            let (last, first) = order.split_last().unwrap();
            for index in first {
                let joined = reassembler.add(BOOT, &fragments[*index], Instant::now());
                prop_assert_eq!(joined, Reassembly::Incomplete);
            }
            let joined = reassembler.add(BOOT, &fragments[*last], Instant::now());
            prop_assert_eq!(joined, Reassembly::Complete(long.into()));
            prop_assert!(reassembler.partials.is_empty());
        }
    }
}
