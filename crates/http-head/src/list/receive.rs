//! Fills a list with received fields, which their parser has validated.

use super::HeaderList;
use crate::field::SENSITIVE;
use crate::name::{Name, NameClass};

/// Capacity for the fields that a proxy adds.
const SPARE_BYTES: usize = 64;
const SPARE_FIELDS: usize = 2;

impl HeaderList {
    /// Replaces the contents with the `fields` that `httparse` has found in `head`. `None` if a name is
    /// too long.
    pub fn load(&mut self, head: &[u8], fields: &[httparse::Header<'_>]) -> Option<()> {
        self.clear();
        self.buffer.reserve(head.len() + SPARE_BYTES);
        self.entries.reserve(fields.len() + SPARE_FIELDS);
        self.buffer.extend_from_slice(head);
        let offset = |part: &[u8]| part.as_ptr().addr().wrapping_sub(head.as_ptr().addr());
        for field in fields {
            let (name, value) = (field.name.as_bytes(), field.value);
            if name.len() > Name::BYTES_MAX {
                return None;
            }
            let mut line = offset(name)..offset(name) + name.len() + value.len() + 4;
            let is_regular = offset(value) == line.start + name.len() + 2
                && matches!(
                    head.get(line.start + name.len()..line.end),
                    Some([b':', b' ', .., b'\r', b'\n'])
                );
            if !is_regular {
                line = self.write_line(name, value);
            }
            let name = &mut self.buffer[line.start..line.start + name.len()];
            make_lowercase(name);
            let class = NameClass::of(name);
            self.push(line, field.name.len(), class, 0);
        }
        Some(())
    }
}

/// Converts ASCII a word at a time. The last word may overlap the one before it.
#[inline]
fn make_lowercase(name: &mut [u8]) {
    const ONES: u64 = u64::MAX / 0xff;
    let convert = |bytes: &mut [u8; 8]| {
        let word = u64::from_ne_bytes(*bytes);
        // The highest bit of each byte shows whether that byte is at least `min`.
        let at_least = |min: u8| word.wrapping_add(ONES * u64::from(0x80 - min));
        let is_upper = at_least(b'A') & !at_least(b'Z' + 1) & (ONES << 7);
        *bytes = (word | is_upper >> 2).to_ne_bytes();
    };
    match name.last_chunk_mut() {
        Some(last) => convert(last),
        None => return name.make_ascii_lowercase(),
    }
    name.as_chunks_mut().0.iter_mut().for_each(convert);
}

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
            present: 0,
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
