//! Decodes the fields of a complete header block, directly into the head's buffer.

use std::sync::LazyLock;

use super::field::{Field, Stored};
use super::integer;
use super::table::{FIRST_DYNAMIC, STATIC, TABLE_BYTES, Table};

static STATIC_FIELDS: LazyLock<Vec<(Field, Box<[u8]>)>> = LazyLock::new(|| {
    STATIC
        .iter()
        .map(|(name, value)| Field::from_text(name, value))
        .collect()
});

/// The receiving side of a connection's compression state. Its methods return `None` for invalid
/// input, after which it is unusable.
#[derive(Debug, Default)]
pub(crate) struct Decoder(Table<Field>);

impl Decoder {
    /// Removes the changes of the table's size, which precede the first field (RFC 7541, 4.2).
    pub(crate) fn start_block(&mut self, input: &mut &[u8]) -> Option<()> {
        while let Some(0x20..=0x3f) = input.first() {
            self.0
                .set_capacity(integer::decode(input, 5).filter(|bytes| *bytes <= TABLE_BYTES)?);
        }
        Some(())
    }

    /// Removes a field from `input`, and appends its line to `out`.
    #[inline]
    pub(crate) fn field(&mut self, input: &mut &[u8], out: &mut Vec<u8>) -> Option<Field> {
        let (first, start) = (*input.first()?, out.len());
        let index = match first {
            0x80.. => {
                let (field, line) = self.get(integer::decode(input, 7)?)?;
                out.extend_from_slice(line);
                return Some(field);
            }
            0x40.. => integer::decode(input, 6)?,
            0x20.. => return None,
            _ => integer::decode(input, 4)?,
        };
        let named = match index {
            0 => None,
            _ => Some(self.get(index)?),
        };
        let mut field = Field::literal(named, 7, input, out)?;
        match first {
            0x40.. => self.0.insert(field, &out[start..], field.size()),
            _ => field.is_sensitive = first >= 0x10,
        }
        Some(field)
    }

    #[inline(always)]
    fn get(&self, index: usize) -> Option<Stored<'_>> {
        match index.checked_sub(FIRST_DYNAMIC) {
            Some(age) => self.0.get(age),
            None => STATIC_FIELDS
                .get(index.checked_sub(1)?)
                .map(|(field, line)| (*field, &**line)),
        }
    }
}
