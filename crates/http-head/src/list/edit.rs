//! Edits. They add lines and mark entries, so the received fields stay readable.

use std::ops::Range;

use http::HeaderName;

use super::{HeaderList, Names, UNUSUAL};
use crate::field::{ADDED, Entry, Field, REMOVED, SENSITIVE};
use crate::name::{Key, NameClass, ValidName};
use crate::token::bit;
use crate::value::{ValidValue, Value};

impl HeaderList {
    /// Adds a field at the end.
    #[inline]
    pub fn append(&mut self, name: impl ValidName, value: impl ValidValue) {
        self.append_line(name.name_bytes(), NameClass::of(&name), value.as_value());
    }

    /// Replaces all fields of this name with one, in the place of the first.
    #[inline]
    pub fn insert(&mut self, name: impl ValidName, value: impl ValidValue) {
        let first = self.position(&name);
        if let Some(at) = first {
            self.remove_from(at);
        }
        self.append(name, value);
        if let Some(at) = first {
            self.entries[at..].rotate_right(1);
        }
    }

    /// Removes all fields of this name, and returns whether there were any.
    #[inline]
    pub fn remove(&mut self, name: impl Key) -> bool {
        self.position(&name)
            .map(|at| self.remove_from(at))
            .is_some()
    }

    /// Removes the fields that are not wanted.
    #[inline]
    pub fn retain(&mut self, mut is_wanted: impl FnMut(Field<'_>) -> bool) {
        let (buffer, mut has_removed) = (&self.buffer[..], false);
        for entry in &mut self.entries {
            if !entry.has(REMOVED) && !is_wanted(Field { buffer, entry }) {
                entry.flags |= REMOVED;
                has_removed = true;
            }
        }
        if has_removed {
            self.finish_removal();
        }
    }

    /// Forgets everything, and keeps the memory.
    #[inline]
    pub fn clear(&mut self) {
        self.buffer.clear();
        self.entries.clear();
        self.names = Names::default();
    }

    /// Removes the field at this position, and the later ones of its name.
    fn remove_from(&mut self, at: usize) {
        let entry = &{ self.entries[at] };
        self.retain(|field| !field.repeats(Field { entry, ..field }));
    }

    fn finish_removal(&mut self) {
        self.entries
            .retain(|entry| !(entry.has(ADDED) && entry.has(REMOVED)));
        self.names.present = self.fields().fold(self.names.present & UNUSUAL, |all, it| {
            all | bit(it.token())
        });
    }

    #[inline(always)]
    fn append_line(&mut self, name: &[u8], class: NameClass, value: Value<'_>) {
        let line = self.write_line(name, value.bytes);
        let flags = ADDED | if value.is_sensitive { SENSITIVE } else { 0 };
        self.push(line, name.len(), class, flags);
    }

    #[inline(always)]
    fn write_line(&mut self, name: &[u8], value: &[u8]) -> Range<usize> {
        let start = self.buffer.len();
        // A new list starts with capacity for a few fields.
        if start == 0 {
            self.buffer.reserve(128);
        }
        self.buffer.extend_from_slice(name);
        self.buffer.extend_from_slice(b": ");
        self.buffer.extend_from_slice(value);
        self.buffer.extend_from_slice(b"\r\n");
        start..self.buffer.len()
    }

    /// Makes a line of the buffer a field.
    #[inline]
    pub(super) fn push(
        &mut self,
        line: Range<usize>,
        name_len: usize,
        class: NameClass,
        flags: u8,
    ) {
        let entry = Entry {
            start: line.start as u32,
            end: u32::try_from(line.end).expect("heads and edits have far lower limits"),
            name_len: name_len as u16,
            token: class.token,
            flags,
        };
        debug_assert!(HeaderName::from_lowercase(self.field(&entry).name().bytes).is_ok());
        debug_assert!(Value::new(self.field(&entry).value().bytes).is_some());
        self.names.add(class);
        self.entries.push(entry);
    }
}
