//! The part of a body that a plugin can read and edit.

use std::mem::take;

use bytes::Bytes;

/// A chunk that only passes through is not copied.
#[derive(Debug)]
pub(crate) enum Buffer {
    Shared(Bytes),
    Owned(Vec<u8>),
}

impl Default for Buffer {
    fn default() -> Self {
        Self::Shared(Bytes::new())
    }
}

impl Buffer {
    pub(crate) fn bytes(&self) -> &[u8] {
        match self {
            Self::Shared(bytes) => bytes,
            Self::Owned(bytes) => bytes,
        }
    }

    pub(crate) fn append(&mut self, chunk: Bytes) {
        if self.bytes().is_empty() {
            *self = Self::Shared(chunk);
        } else if !chunk.is_empty() {
            self.splice(usize::MAX, 0, &chunk);
        }
    }

    /// Replaces up to `length` bytes at `start`. A `start` beyond the end appends.
    pub(crate) fn splice(&mut self, start: usize, length: usize, data: &[u8]) {
        let mut bytes = match take(self) {
            Self::Shared(bytes) => bytes.into(),
            Self::Owned(bytes) => bytes,
        };
        let start = start.min(bytes.len());
        let tail = bytes.split_off(start.saturating_add(length).min(bytes.len()));
        bytes.truncate(start);
        bytes.extend_from_slice(data);
        bytes.extend_from_slice(&tail);
        *self = Self::Owned(bytes);
    }

    pub(crate) fn take(&mut self) -> Bytes {
        match take(self) {
            Self::Shared(bytes) => bytes,
            Self::Owned(bytes) => bytes.into(),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn splice_prepends_appends_and_replaces() {
        let cases = [
            (0, 0, "-abc"),
            (3, 0, "abc-"),
            (usize::MAX, usize::MAX, "abc-"),
            (0, 3, "-"),
            (0, usize::MAX, "-"),
            (0, 1, "-bc"),
            (1, 1, "a-c"),
        ];
        for (start, length, expected) in cases {
            let mut buffer = Buffer::Shared("abc".into());
            buffer.splice(start, length, b"-");
            assert_eq!(buffer.take(), expected, "{start} {length}");
        }
    }
}
