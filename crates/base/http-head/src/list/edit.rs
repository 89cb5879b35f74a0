//! Edits. They only add to the buffer, so the received fields stay readable.

use std::ops::Range;

use http::HeaderName;

use super::{HeaderList, Names, Original, UNUSUAL};
use crate::field::{ADDED, Entry, Field, SENSITIVE};
use crate::name::{Key, NameClass, ValidName};
use crate::token::bit;
use crate::value::{ValidValue, Value};

impl HeaderList {
    /// Adds a field at the end.
    #[inline(always)]
    pub fn append(&mut self, name: impl ValidName, value: impl ValidValue) {
        self.append_line(name.name_bytes(), NameClass::of(&name), value.as_value());
    }

    /// Replaces all fields of this name with one, in the place of the first.
    #[inline(always)]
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
        if let Some(first) = self
            .entries
            .iter()
            .position(|entry| !is_wanted(self.field(entry)))
        {
            self.remove_unwanted(first, &mut is_wanted);
        }
    }

    /// Forgets everything, and keeps the memory.
    #[inline]
    pub fn clear(&mut self) {
        self.buffer.clear();
        self.entries.clear();
        self.names = Names::default();
        self.original = None;
    }

    /// Removes the field at this position, and the later ones of its name.
    fn remove_from(&mut self, at: usize) {
        let entry = &{ self.entries[at] };
        self.remove_unwanted(at, &mut |field| !field.repeats(Field { entry, ..field }));
    }

    /// Removes the field at `first`, and the later ones that are not wanted.
    fn remove_unwanted(&mut self, first: usize, is_wanted: &mut dyn FnMut(Field<'_>) -> bool) {
        self.original
            .get_or_insert_with(|| Box::new(Original(self.entries.clone())));
        self.entries.remove(first);
        let buffer = &self.buffer[..];
        self.entries
            .extract_if(first.., |entry| !is_wanted(Field { buffer, entry }))
            .for_each(drop);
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
