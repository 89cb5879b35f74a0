//! Reads all of etcd's keys at one revision, in pages.
//!
//! etcd limits a page by its number of keys, not by its size, so the limit follows the size of the
//! values seen so far.

use std::cell::Cell;

use bytes::Bytes;
use store_api::errors;
use store_api::etcdserverpb::RangeRequest;
use store_api::mvccpb::KeyValue;
use store_client::ClientError;
use tonic::Code;

use super::error::ImportError;
use super::source::{Source, UNBOUNDED, is_reserved};
use super::target::size_of_key_value;

const FIRST_PAGE_KEYS: usize = 64;
const PAGE_KEYS_MAX: usize = 10_000;
/// The size that pages aim for.
const PAGE_BYTES: usize = 8 << 20;
/// The factor by which the limit grows at most after a page, and shrinks after a failure.
const LIMIT_FACTOR: usize = 4;

pub(super) struct Pages<'a> {
    source: &'a Source,
    revision: i64,
    /// The start of the next page; `None` after the last.
    start: Option<Bytes>,
    limit: Cell<usize>,
}

pub(super) struct Page {
    /// Without the keys below `/skein/`, so it may be empty.
    pub(super) kvs: Vec<KeyValue>,
    /// The number of keys after this page.
    pub(super) remaining: u64,
}

impl<'a> Pages<'a> {
    /// Starts after the key `after`, or at the first key if that is empty.
    pub(super) fn new(source: &'a Source, revision: i64, after: &[u8]) -> Self {
        Self {
            source,
            revision,
            start: Some(successor(after)),
            limit: Cell::new(FIRST_PAGE_KEYS),
        }
    }

    pub(super) async fn next(&mut self) -> Result<Option<Page>, ImportError> {
        let Some(start) = self.start.take() else {
            return Ok(None);
        };
        let response = self.source.call(async |client| {
            loop {
                let limit = self.limit.get();
                let request = RangeRequest {
                    key: start.clone(),
                    range_end: UNBOUNDED,
                    revision: self.revision,
                    limit: limit as i64,
                    ..Default::default()
                };
                let error = match client.range(request).await {
                    Ok(response) => return Ok(response),
                    Err(error) => error,
                };
                // A timeout can also be due to the size, so every retry asks for less.
                self.limit.set(limit.div_ceil(LIMIT_FACTOR));
                if limit == 1 || !is_too_large(&error) {
                    return Err(error);
                }
            }
        });
        let response = response.await?;
        let mut kvs = response.kvs;
        let last = kvs.last().filter(|_| response.more);
        self.start = last.map(|last| successor(&last.key));
        let bytes = kvs.iter().map(size_of_key_value).sum();
        self.limit.set(next_limit(kvs.len(), bytes));
        let remaining = (response.count.max(0) as u64).saturating_sub(kvs.len() as u64);
        kvs.retain(|kv| !is_reserved(&kv.key));
        Ok(Some(Page { kvs, remaining }))
    }
}

/// The smallest key after `key`.
fn successor(key: &[u8]) -> Bytes {
    [key, b"\0"].concat().into()
}

/// The limit after a page of this many keys and bytes.
fn next_limit(keys: usize, bytes: usize) -> usize {
    let fitting = keys * PAGE_BYTES / bytes.max(1);
    fitting.min(keys * LIMIT_FACTOR).clamp(1, PAGE_KEYS_MAX)
}

/// Whether etcd refused to send a response of this size, or the client to receive it.
fn is_too_large(error: &ClientError) -> bool {
    matches!(
        error,
        ClientError::Answered { code: Code::OutOfRange | Code::ResourceExhausted, message, .. }
            if errors::cause(message).is_none()
    )
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_limit_grows_gradually_and_shrinks_at_once() {
        assert_eq!(next_limit(64, 6400), 256);
        assert_eq!(next_limit(4096, 409_600), PAGE_KEYS_MAX);
        assert_eq!(next_limit(64, 64 << 20), 8);
        assert_eq!(next_limit(1, 10 << 20), 1);
        assert_eq!(next_limit(0, 0), 1);
    }
}
