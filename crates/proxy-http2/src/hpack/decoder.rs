//! Decodes complete header blocks.

use std::borrow::Cow;
use std::collections::VecDeque;
use std::sync::LazyLock;

use http::HeaderValue;

use super::field::{Field, Name};
use super::table::{FIRST_DYNAMIC, STATIC, TABLE_BYTES};
use super::{huffman, integer};
use crate::error::{ConnectionError, Reason};

/// A larger buffer for Huffman strings is not kept for the next block.
const SCRATCH_BYTES_MAX: usize = 1024;

static STATIC_FIELDS: LazyLock<Vec<Field>> = LazyLock::new(|| {
    let entries = STATIC.iter();
    entries
        .map(|(name, value)| static_field(name, value))
        .collect()
});

pub(super) fn static_field(name: &str, value: &'static str) -> Field {
    Field {
        // Workers would contend for the reference count of an allocated value.
        value: HeaderValue::from_static(value),
        ..Field::new(Name::parse(name.as_bytes()), value.as_bytes())
    }
}

/// The receiving side of a connection's compression state.
#[derive(Debug)]
pub(crate) struct Decoder {
    /// Newest first.
    entries: VecDeque<Field>,
    size: usize,
    capacity: usize,
    scratch: Vec<u8>,
}

impl Default for Decoder {
    fn default() -> Self {
        Self {
            entries: VecDeque::new(),
            size: 0,
            capacity: TABLE_BYTES,
            scratch: Vec::new(),
        }
    }
}

impl Decoder {
    /// Passes each field of `block` to `on_field`. After an error the decoder is unusable.
    pub(crate) fn decode(
        &mut self,
        mut block: &[u8],
        mut on_field: impl FnMut(Cow<'_, Field>) -> Result<(), ConnectionError>,
    ) -> Result<(), ConnectionError> {
        let input = &mut block;
        // The table size may change only before the first field (RFC 7541, 4.2).
        while let Some(0x20..=0x3f) = input.first() {
            let capacity = integer::decode(input, 5).filter(|bytes| *bytes <= TABLE_BYTES);
            self.capacity = capacity.ok_or_else(invalid)?;
            self.evict();
        }
        while let Some(&first) = input.first() {
            match first {
                0x80.. => {
                    let index = integer::decode(input, 7).ok_or_else(invalid)?;
                    on_field(Cow::Borrowed(self.get(index)?))?;
                }
                0x40.. => {
                    let field = self.literal(input, 6)?;
                    on_field(Cow::Borrowed(&field))?;
                    self.size += field.size;
                    self.entries.push_front(field);
                    self.evict();
                }
                0x20.. => return Err(invalid()),
                _ => {
                    let mut field = self.literal(input, 4)?;
                    // The next hop must not index it either (RFC 7541, 6.2.3).
                    field.value.set_sensitive(first >= 0x10);
                    on_field(Cow::Owned(field))?;
                }
            }
        }
        if self.scratch.capacity() > SCRATCH_BYTES_MAX {
            self.scratch = Vec::new();
        }
        Ok(())
    }

    fn get(&self, index: usize) -> Result<&Field, ConnectionError> {
        let field = match index {
            0 => None,
            1..FIRST_DYNAMIC => STATIC_FIELDS.get(index - 1),
            _ => self.entries.get(index - FIRST_DYNAMIC),
        };
        field.ok_or_else(invalid)
    }

    fn literal(&mut self, input: &mut &[u8], index_bits: u32) -> Result<Field, ConnectionError> {
        let name = match integer::decode(input, index_bits).ok_or_else(invalid)? {
            0 => Name::parse(string(input, 7, &mut self.scratch).ok_or_else(invalid)?),
            index => self.get(index)?.name.clone(),
        };
        let value = string(input, 7, &mut self.scratch).ok_or_else(invalid)?;
        Ok(Field::new(name, value))
    }

    fn evict(&mut self) {
        while self.size > self.capacity
            && let Some(oldest) = self.entries.pop_back()
        {
            self.size -= oldest.size;
        }
    }
}

/// Removes a string from `input` (RFC 7541, 5.2). Its length starts in the lowest `bits`.
pub(super) fn string<'a, 'b: 'a>(
    input: &mut &'b [u8],
    bits: u32,
    scratch: &'a mut Vec<u8>,
) -> Option<&'a [u8]> {
    let is_huffman = input.first()? & (1 << bits) != 0;
    let length = integer::decode(input, bits)?;
    let bytes = input.split_off(..length)?;
    if !is_huffman {
        return Some(bytes);
    }
    scratch.clear();
    huffman::decode(bytes, scratch)?;
    Some(scratch)
}

fn invalid() -> ConnectionError {
    ConnectionError {
        reason: Reason::COMPRESSION_ERROR,
        cause: "a header block cannot be decoded",
    }
}
