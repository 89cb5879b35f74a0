//! Fills a list with the fields that HPACK or QPACK has decoded and validated.

use super::{HeaderList, Names};
use crate::field::SENSITIVE;
use crate::name::NameClass;

/// A list that a decoder writes its lines into.
#[derive(Debug)]
pub struct ListBuilder(HeaderList);

impl Default for ListBuilder {
    /// Has capacity for a browser's request.
    #[inline]
    fn default() -> Self {
        Self(HeaderList {
            buffer: Vec::with_capacity(1024),
            entries: Vec::with_capacity(21),
            names: Names::default(),
            original: None,
        })
    }
}

impl ListBuilder {
    /// The buffer. The lines that have been accepted must stay as they are.
    #[inline]
    pub fn buffer(&mut self) -> &mut Vec<u8> {
        &mut self.0.buffer
    }

    /// Makes a field of the buffer from `start` on. That must be a valid lower-case name, a colon, a
    /// space, a valid value, and CR LF.
    #[inline]
    pub fn accept(&mut self, start: usize, name_len: usize, class: NameClass, is_sensitive: bool) {
        let flags = if is_sensitive { SENSITIVE } else { 0 };
        self.0
            .push(start..self.0.buffer.len(), name_len, class, flags);
    }

    /// The accepted fields.
    #[inline]
    pub fn finish(self) -> HeaderList {
        self.0
    }
}
