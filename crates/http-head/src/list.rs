//! The list of fields, and how it is read.

mod convert;
mod edit;
mod receive;

use std::slice;

use crate::field::{ADDED, Entry, Field, REMOVED};
use crate::name::{Key, Name};
use crate::token::{Token, TokenSet, bit};
use crate::value::Value;

pub use receive::ListBuilder;

/// The bit of `present` for [`HeaderList::may_have_unusual_names`].
const UNUSUAL: u64 = 1 << (Token::COUNT + 1);

/// The fields of a head or of trailers, in their order.
///
/// A search for a name without a token reads every entry. To remove many names, use
/// [`HeaderList::retain`].
#[derive(Clone, Default)]
pub struct HeaderList {
    /// What was received, and then the lines of added fields. An edit overwrites nothing.
    buffer: Vec<u8>,
    entries: Vec<Entry>,
    /// A bit for each token that occurs.
    present: u64,
}

impl HeaderList {
    /// An empty list, which allocates nothing.
    #[inline]
    pub fn new() -> Self {
        Self::default()
    }

    /// The number of fields.
    #[inline]
    pub fn len(&self) -> usize {
        self.fields().count()
    }

    /// Whether there are none.
    #[inline]
    pub fn is_empty(&self) -> bool {
        self.fields().next().is_none()
    }

    /// Whether there are more than `fields`, or they take more than `bytes` if each counts for its
    /// name, its value and `overhead`.
    #[inline]
    pub fn exceeds(&self, fields: usize, bytes: usize, overhead: usize) -> bool {
        let size = |field: Field<'_>| field.entry.line().len() - ": \r\n".len() + overhead;
        // The buffer and the entries are upper bounds.
        (self.entries.len() > fields && self.len() > fields)
            || (self.buffer.len() + self.entries.len() * overhead > bytes
                && self.fields().map(size).sum::<usize>() > bytes)
    }

    /// Whether there is a field of this name.
    #[inline]
    pub fn contains_key(&self, name: impl Key) -> bool {
        match name.token() {
            None => self.search(name.name_bytes()).is_some(),
            token => self.present & bit(token) != 0,
        }
    }

    /// Whether there is a field with any of these names.
    #[inline]
    pub fn contains_any(&self, tokens: TokenSet) -> bool {
        self.present & tokens.0 != 0
    }

    /// If this is false, every name consists of letters, digits and hyphens.
    #[inline]
    pub fn may_have_unusual_names(&self) -> bool {
        self.present & UNUSUAL != 0
    }

    /// The first value of this name.
    #[inline]
    pub fn get(&self, name: impl Key) -> Option<Value<'_>> {
        Some(self.field(&self.entries[self.position(&name)?]).value())
    }

    /// All values of this name.
    #[inline]
    pub fn get_all(&self, name: impl Key) -> Values<'_> {
        let rest = self
            .position(&name)
            .map_or(&[][..], |at| &self.entries[at..]);
        Values {
            first: rest.first().map(|entry| self.field(entry)),
            rest: rest.iter(),
        }
    }

    /// Each field.
    #[inline]
    pub fn fields(&self) -> impl Iterator<Item = Field<'_>> + Clone {
        let entries = self.entries.iter().filter(|entry| !entry.has(REMOVED));
        entries.map(|entry| self.field(entry))
    }

    /// Each field as it was received, whatever has been edited since.
    pub fn received(&self) -> impl Iterator<Item = Field<'_>> {
        let entries = self.entries.iter().filter(|entry| !entry.has(ADDED));
        entries.map(|entry| self.field(entry))
    }

    /// The name and the value of each field.
    #[inline]
    pub fn iter(&self) -> Iter<'_> {
        Iter {
            list: self,
            rest: self.entries.iter(),
        }
    }

    /// Each name once. It takes quadratic time, so it suits only heads whose fields are limited.
    pub fn distinct_names(&self) -> impl Iterator<Item = Name<'_>> {
        let fields = self.fields().enumerate();
        let firsts =
            fields.filter(|(at, field)| !self.fields().take(*at).any(|it| it.repeats(*field)));
        firsts.map(|(_, field)| field.name())
    }

    /// Appends the HTTP/1.1 lines of the fields that are wanted. Adjacent ones take one copy.
    #[inline]
    pub fn write_lines<'a>(
        &'a self,
        out: &mut Vec<u8>,
        mut is_wanted: impl FnMut(Field<'a>) -> bool,
    ) {
        let mut run = 0..0;
        for entry in &self.entries {
            if entry.has(REMOVED) || !is_wanted(self.field(entry)) {
                continue;
            }
            let line = entry.line();
            if line.start != run.end {
                out.extend_from_slice(&self.buffer[run.clone()]);
                run.start = line.start;
            }
            run.end = line.end;
        }
        out.extend_from_slice(&self.buffer[run]);
    }

    #[inline]
    fn field<'a>(&'a self, entry: &'a Entry) -> Field<'a> {
        Field {
            buffer: &self.buffer,
            entry,
        }
    }

    #[inline]
    fn position(&self, name: &impl Key) -> Option<usize> {
        match name.token() {
            None => self.search(name.name_bytes()),
            token if self.present & bit(token) == 0 => None,
            token => self
                .entries
                .iter()
                .position(|it| it.token == token && !it.has(REMOVED)),
        }
    }

    fn search(&self, name: &[u8]) -> Option<usize> {
        self.entries.iter().position(|entry| {
            usize::from(entry.name_len) == name.len()
                && !entry.has(REMOVED)
                && self.field(entry).name() == name
        })
    }
}

/// See [`HeaderList::iter`].
#[derive(Clone)]
pub struct Iter<'a> {
    list: &'a HeaderList,
    rest: slice::Iter<'a, Entry>,
}

impl<'a> Iterator for Iter<'a> {
    type Item = (Name<'a>, Value<'a>);

    #[inline]
    fn next(&mut self) -> Option<Self::Item> {
        let field = self
            .list
            .field(self.rest.find(|entry| !entry.has(REMOVED))?);
        Some((field.name(), field.value()))
    }
}

/// See [`HeaderList::get_all`].
#[derive(Clone)]
pub struct Values<'a> {
    first: Option<Field<'a>>,
    rest: slice::Iter<'a, Entry>,
}

impl<'a> Iterator for Values<'a> {
    type Item = Value<'a>;

    #[inline]
    fn next(&mut self) -> Option<Value<'a>> {
        next_value(self.first?, &mut self.rest)
    }
}

impl<'a> DoubleEndedIterator for Values<'a> {
    fn next_back(&mut self) -> Option<Value<'a>> {
        next_value(self.first?, (&mut self.rest).rev())
    }
}

#[inline]
fn next_value<'a>(first: Field<'a>, entries: impl Iterator<Item = &'a Entry>) -> Option<Value<'a>> {
    let mut fields = entries.map(|entry| Field { entry, ..first });
    fields.find(|field| field.repeats(first)).map(Field::value)
}
