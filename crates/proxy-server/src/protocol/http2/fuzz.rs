//! Fuzz target for arbitrary bytes that pass through the guard.

use tokio::time::Instant;

use super::PREFACE;
use super::frames::DATA;
use super::observer::{IGNORED_TYPE, Observer, Rejection, Role};

/// Small, so that short inputs exceed it.
const BLOCK_BYTES_MAX: usize = 8;

/// Everything that an observer reports.
#[derive(Debug, PartialEq, Eq)]
struct Report {
    unfinished_block: Option<u64>,
    oversize: Vec<u32>,
    rejections: Vec<Rejection>,
    queued: usize,
    error_resets: usize,
}

/// The observer reports the same however the bytes are split, and changes nothing but the type of
/// empty DATA frames.
pub(crate) fn observe(bytes: &[u8]) {
    for role in [Role::Server, Role::Client] {
        let whole = report(role, bytes, usize::MAX);
        for piece in [1, 7] {
            assert_eq!(whole, report(role, bytes, piece));
        }
    }
}

/// The report after `frames` were received and then sent, in pieces of this size.
fn report(role: Role, frames: &[u8], piece: usize) -> Report {
    let with_preface = [PREFACE, frames].concat();
    let (inbound, outbound) = match role {
        Role::Server => (&with_preface[..], frames),
        Role::Client => (frames, &with_preface[..]),
    };
    let mut observer = Observer::new(role, BLOCK_BYTES_MAX);
    let (mut passed, now) = (inbound.to_vec(), Instant::now());
    for piece in passed.chunks_mut(piece) {
        observer.received(piece, || now);
    }
    for at in (0..passed.len()).filter(|at| passed[*at] != inbound[*at]) {
        assert_eq!(inbound[at - 3..=at], [0, 0, 0, DATA]);
        assert_eq!(passed[at], IGNORED_TYPE);
    }
    for piece in outbound.chunks(piece) {
        observer.sent(piece);
    }
    let mut rejections = Vec::new();
    observer.take_rejections(|rejection| rejections.push(rejection));
    let oversize = (0..16).filter(|stream| observer.had_oversize_block(|| *stream));
    Report {
        unfinished_block: observer.unfinished_block(),
        oversize: oversize.collect(),
        rejections,
        queued: observer.queued,
        error_resets: observer.error_resets,
    }
}
