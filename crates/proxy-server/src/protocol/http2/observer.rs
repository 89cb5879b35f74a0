//! What the frames of a connection reveal that `h2` does not report.
//!
//! Owns the header block in transit, the requests that `h2` rejected by itself, and the count of
//! frames that may be queued inside it. Never does I/O, and never ends a connection.

use std::collections::VecDeque;

use h2::Reason;
use tokio::time::Instant;

use super::PREFACE;
use super::frames::{
    CONTINUATION, DATA, END_HEADERS, END_STREAM, Event, HEADER_BYTES, HEADERS, Header, PADDED,
    RST_STREAM, Scanner, TYPE_OFFSET,
};
use super::token_bucket::TokenBucket;

/// A DATA frame below this size costs much more memory in `h2`'s queue than it has bytes: a queue
/// entry, and the whole read buffer that it points into.
const SHORT_DATA_BYTES: usize = 8 * 1024;
/// Streams with an oversize header block that are remembered; the oldest is forgotten.
const OVERSIZE_STREAMS_MAX: usize = 256;
/// Streams that are remembered until they are accepted or rejected. The oldest is forgotten, and
/// then not counted if it is rejected.
const UNACCEPTED_MAX: usize = 4096;
/// A frame type that is not assigned, which receivers ignore (RFC 9113, 4.1).
pub(super) const IGNORED_TYPE: u8 = 0xff;

/// Our side of a connection.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Role {
    Server,
    Client,
}

/// Why `h2` rejected a request without handing it over.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Rejection {
    /// It reset the stream with PROTOCOL_ERROR.
    Malformed,
    /// It responded with 431.
    TooLarge,
}

/// A stream that the client has opened and that was not accepted so far.
#[derive(Debug)]
struct Unaccepted {
    stream: u32,
    rejection: Option<Rejection>,
}

/// The state of both directions.
#[derive(Debug)]
pub(super) struct Observer {
    role: Role,
    inbound: Scanner,
    outbound: Scanner,
    /// Header blocks begun so far.
    blocks: u64,
    /// The encoded size of the last block, while it is unfinished.
    block_bytes: Option<usize>,
    block_bytes_max: usize,
    oversize: VecDeque<u32>,
    last_opened: u32,
    /// In ascending order.
    unaccepted: VecDeque<Unaccepted>,
    has_rejections: bool,
    empty_frames: TokenBucket,
    /// HEADERS and short DATA frames received since the guard last cleared this.
    pub(super) queued: usize,
    /// Streams that were reset because of the peer's errors.
    pub(super) error_resets: usize,
}

impl Observer {
    pub(super) fn new(role: Role, block_bytes_max: usize) -> Self {
        let preface = |receiver| if role == receiver { PREFACE.len() } else { 0 };
        Self {
            role,
            inbound: Scanner::after(preface(Role::Server)),
            outbound: Scanner::after(preface(Role::Client)),
            blocks: 0,
            block_bytes: None,
            block_bytes_max,
            oversize: VecDeque::new(),
            last_opened: 0,
            unaccepted: VecDeque::new(),
            has_rejections: false,
            empty_frames: TokenBucket::default(),
            queued: 0,
            error_resets: 0,
        }
    }

    /// Takes in received bytes before `h2` sees them.
    ///
    /// It changes them in one case. An empty DATA frame that does not end its stream has no effect,
    /// and some peers send one for each flush or as a heartbeat; `h2` ends a connection after 100
    /// in its whole lifetime. So they are given a type that `h2` ignores, up to a rate. Above that
    /// rate they pass unchanged, and `h2` stops the flood.
    pub(super) fn received(&mut self, bytes: &mut [u8], now: impl Fn() -> Instant) {
        let mut at = 0;
        while let Some(event) = self.inbound.next(bytes, &mut at) {
            match event {
                Event::Start(header) if is_empty_data(header) => {
                    // The type may have been in an earlier read, which `h2` already has.
                    if let Some(kind) = at.checked_sub(HEADER_BYTES - TYPE_OFFSET)
                        && self.empty_frames.try_take(now())
                    {
                        bytes[kind] = IGNORED_TYPE;
                    }
                }
                Event::Start(header) => self.start_frame(header),
                Event::End { header, .. } => {
                    let is_block = matches!(header.kind, HEADERS | CONTINUATION);
                    if is_block && header.flags & END_HEADERS != 0 {
                        self.block_bytes = None;
                    }
                }
            }
        }
    }

    fn start_frame(&mut self, header: Header) {
        match header.kind {
            DATA => {
                self.queued += usize::from(header.length < SHORT_DATA_BYTES);
                self.empty_frames.refund();
            }
            HEADERS => {
                self.queued += 1;
                self.empty_frames.refund();
                self.blocks += 1;
                self.block_bytes = Some(0);
                self.extend_block(header);
                self.open(header.stream);
            }
            CONTINUATION => self.extend_block(header),
            _ => {}
        }
    }

    fn extend_block(&mut self, header: Header) {
        let Some(before) = self.block_bytes else {
            return;
        };
        let after = before.saturating_add(header.length);
        self.block_bytes = Some(after);
        if before <= self.block_bytes_max && after > self.block_bytes_max {
            push_bounded(&mut self.oversize, header.stream, OVERSIZE_STREAMS_MAX);
        }
    }

    fn open(&mut self, stream: u32) {
        if self.role == Role::Server && stream > self.last_opened {
            self.last_opened = stream;
            let rejection = None;
            let opened = Unaccepted { stream, rejection };
            push_bounded(&mut self.unaccepted, opened, UNACCEPTED_MAX);
        }
    }

    /// Takes in bytes that `h2` has written.
    pub(super) fn sent(&mut self, bytes: &[u8]) {
        let mut at = 0;
        while let Some(event) = self.outbound.next(bytes, &mut at) {
            let Event::End { header, code } = event else {
                continue;
            };
            match header.kind {
                HEADERS => self.reject(header.stream, Rejection::TooLarge),
                RST_STREAM => self.sent_reset(header.stream, code.into()),
                _ => {}
            }
        }
    }

    fn sent_reset(&mut self, stream: u32, reason: Reason) {
        let is_ours = [Reason::NO_ERROR, Reason::CANCEL, Reason::INTERNAL_ERROR].contains(&reason);
        self.error_resets += usize::from(!is_ours);
        if reason == Reason::PROTOCOL_ERROR {
            self.reject(stream, Rejection::Malformed);
        } else if reason == Reason::REFUSED_STREAM {
            self.forget(stream);
        }
    }

    fn position(&self, stream: u32) -> Option<usize> {
        let unaccepted = &self.unaccepted;
        let found = unaccepted.binary_search_by_key(&stream, |entry| entry.stream);
        found.ok()
    }

    fn reject(&mut self, stream: u32, rejection: Rejection) {
        if let Some(at) = self.position(stream) {
            self.unaccepted[at].rejection.get_or_insert(rejection);
            self.has_rejections = true;
        }
    }

    /// Stops tracking a stream that `h2` did not reject for its head.
    pub(super) fn forget(&mut self, stream: u32) {
        if let Some(at) = self.position(stream) {
            self.unaccepted.remove(at);
        }
    }

    /// Reports each rejected request once.
    pub(super) fn take_rejections(&mut self, mut report: impl FnMut(Rejection)) {
        if std::mem::take(&mut self.has_rejections) {
            let unaccepted = &mut self.unaccepted;
            unaccepted.retain(|entry| entry.rejection.map(&mut report).is_none());
        }
    }

    /// The sequence number of the header block that has begun to arrive and is not complete.
    pub(super) fn unfinished_block(&self) -> Option<u64> {
        self.block_bytes.map(|_| self.blocks)
    }

    /// Whether a header block of this stream was above the limit on the wire.
    pub(super) fn had_oversize_block(&self, stream: impl FnOnce() -> u32) -> bool {
        !self.oversize.is_empty() && self.oversize.contains(&stream())
    }
}

fn is_empty_data(header: Header) -> bool {
    let is_plain = header.flags & (END_STREAM | PADDED) == 0;
    header.kind == DATA && header.length == 0 && header.stream != 0 && is_plain
}

fn push_bounded<T>(queue: &mut VecDeque<T>, item: T, capacity: usize) {
    if queue.len() == capacity {
        queue.pop_front();
    }
    queue.push_back(item);
}

#[cfg(test)]
mod tests {
    use proptest::collection::vec;
    use proptest::prelude::*;

    use super::super::frames::encode;
    use super::*;

    fn server() -> Observer {
        let mut observer = Observer::new(Role::Server, 100);
        observer.received(&mut PREFACE.to_vec(), Instant::now);
        observer
    }

    fn reset(stream: u32, reason: Reason) -> Vec<u8> {
        encode(RST_STREAM, 0, stream, &u32::from(reason).to_be_bytes())
    }

    #[test]
    fn a_block_is_unfinished_from_its_first_frame_header_to_its_last_byte() {
        let mut observer = server();
        let first = encode(HEADERS, 0, 1, &[0; 60]);
        let block = [first, encode(CONTINUATION, END_HEADERS, 1, &[0; 41])].concat();
        for number in 1..=2 {
            for (at, byte) in block.iter().enumerate() {
                observer.received(&mut [*byte], Instant::now);
                let is_within = (HEADER_BYTES..block.len()).contains(&(at + 1));
                assert_eq!(observer.unfinished_block(), is_within.then_some(number));
            }
        }
        observer.received(&mut encode(HEADERS, 0, 3, &[0; 100]), Instant::now);
        assert!(observer.had_oversize_block(|| 1));
        assert!(!observer.had_oversize_block(|| 3));
    }

    #[test]
    fn only_requests_that_were_never_accepted_count_as_rejected() {
        let mut observer = server();
        for stream in [1, 3, 5, 7, 9] {
            observer.received(&mut encode(HEADERS, END_HEADERS, stream, &[]), Instant::now);
        }
        observer.forget(9);
        let written = [
            reset(1, Reason::PROTOCOL_ERROR),
            encode(HEADERS, END_HEADERS | END_STREAM, 3, &[]),
            reset(3, Reason::PROTOCOL_ERROR),
            reset(5, Reason::PROTOCOL_ERROR),
            reset(7, Reason::REFUSED_STREAM),
            encode(HEADERS, END_HEADERS, 9, &[]),
            reset(9, Reason::CANCEL),
        ];
        observer.sent(&written.concat());
        // Its body was malformed, so it is reset before it is accepted.
        observer.forget(5);
        let mut rejections = Vec::new();
        observer.take_rejections(|rejection| rejections.push(rejection));
        assert_eq!(rejections, [Rejection::Malformed, Rejection::TooLarge]);
        assert!(observer.unaccepted.is_empty());
        assert_eq!(observer.error_resets, 4);
    }

    #[test]
    fn empty_data_frames_are_hidden_up_to_a_rate() {
        let (mut observer, now) = (server(), Instant::now());
        let mut is_hidden = |mut frame: Vec<u8>| {
            observer.received(&mut frame, || now);
            frame[TYPE_OFFSET] == IGNORED_TYPE
        };
        assert!(!is_hidden(encode(DATA, END_STREAM, 1, &[])));
        assert!(!is_hidden(encode(DATA, PADDED, 1, &[])));
        assert!(!is_hidden(encode(DATA, 0, 0, &[])));
        let hidden = (0..2000).filter(|_| is_hidden(encode(DATA, 0, 1, &[])));
        assert_eq!(hidden.count(), 1000);
    }

    proptest! {
        #[test]
        fn the_claims_of_the_fuzz_target_hold_for_any_frames(
            frames in vec((0_u8..10, 0_u8..16, 0_u32..8, vec(0_u8..3, 0..6)), 0..60),
        ) {
            let frames = frames.iter();
            let bytes = frames.flat_map(|(kind, flags, stream, payload)| {
                encode(*kind, *flags, *stream, payload)
            });
            super::super::fuzz::observe(&bytes.collect::<Vec<_>>());
        }
    }
}
