//! The list of fields, and how it is read.

mod builder;
mod convert;
mod edit;
mod parse;

use std::collections::BTreeSet;
use std::{mem, slice};

use crate::field::{ADDED, Entry, Field};
use crate::name::{Key, Name, NameClass};
use crate::token::{Token, TokenSet, bit};
use crate::value::Value;

pub use builder::ListBuilder;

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
    names: Names,
    /// Set at the first removal.
    original: Option<Box<Original>>,
}

/// The entries before any was removed. It is boxed to keep the list small.
#[derive(Clone)]
struct Original(Vec<Entry>);

/// A bit for each token.
#[derive(Clone, Copy, Default)]
struct Names {
    present: u64,
    /// It may occur more than once.
    repeated: u64,
}

impl Names {
    #[inline(always)]
    fn add(&mut self, class: NameClass) {
        self.repeated |= self.present & bit(class.token);
        self.present |= bit(class.token) | if class.is_unusual { UNUSUAL } else { 0 };
    }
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
        self.entries.len()
    }

    /// Whether there are none.
    #[inline]
    pub fn is_empty(&self) -> bool {
        self.entries.is_empty()
    }

    /// Whether there are more than `fields`, or they take more than `bytes` if each counts for its
    /// name, its value and `overhead`.
    #[inline]
    pub fn exceeds(&self, fields: usize, bytes: usize, overhead: usize) -> bool {
        let size = |field: Field<'_>| field.entry.line().len() - ": \r\n".len() + overhead;
        // The buffer is an upper bound.
        self.len() > fields
            || (self.buffer.len() + self.entries.len() * overhead > bytes
                && self.fields().map(size).sum::<usize>() > bytes)
    }

    /// Whether there is a field of this name.
    #[inline]
    pub fn contains_key(&self, name: impl Key) -> bool {
        match name.token() {
            None => self.search(name.name_bytes()).is_some(),
            token => self.names.present & bit(token) != 0,
        }
    }

    /// Whether there is a field with any of these names.
    #[inline]
    pub fn contains_any(&self, tokens: TokenSet) -> bool {
        self.names.present & tokens.0 != 0
    }

    /// If this is false, every name consists of letters, digits and hyphens.
    #[inline]
    pub fn may_have_unusual_names(&self) -> bool {
        self.names.present & UNUSUAL != 0
    }

    /// The first value of this name.
    #[inline(always)]
    pub fn get(&self, name: impl Key) -> Option<Value<'_>> {
        Some(self.field(&self.entries[self.position(&name)?]).value())
    }

    /// All values of this name.
    #[inline(always)]
    pub fn get_all(&self, name: impl Key) -> Values<'_> {
        let Some(at) = self.position(&name) else {
            return Values {
                first: None,
                is_first_left: false,
                rest: [].iter(),
            };
        };
        let first = self.field(&self.entries[at]);
        let rest = if self.names.repeated & bit(first.token()) == 0 {
            &[]
        } else {
            &self.entries[at + 1..]
        };
        Values {
            first: Some(first),
            is_first_left: true,
            rest: rest.iter(),
        }
    }

    /// Each field.
    #[inline]
    pub fn fields(&self) -> impl Iterator<Item = Field<'_>> + Clone {
        self.entries.iter().map(|entry| self.field(entry))
    }

    /// Each field as it was received, whatever has been edited since.
    pub fn received(&self) -> impl Iterator<Item = Field<'_>> {
        let all = self.original.as_ref().map_or(&self.entries, |it| &it.0);
        let entries = all.iter().filter(|entry| !entry.has(ADDED));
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

    /// Each name once.
    pub fn distinct_names(&self) -> impl Iterator<Item = Name<'_>> {
        let mut seen = BTreeSet::new();
        let names = self.fields().map(Field::name);
        names.filter(move |name| {
            self.names.repeated & bit(name.token) == 0 || seen.insert(name.bytes)
        })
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
            if !is_wanted(self.field(entry)) {
                continue;
            }
            let line = entry.line();
            if line.start != run.end {
                if !run.is_empty() {
                    out.extend_from_slice(&self.buffer[run.clone()]);
                }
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

    #[inline(always)]
    fn position(&self, name: &impl Key) -> Option<usize> {
        match name.token() {
            None => self.search(name.name_bytes()),
            token if self.names.present & bit(token) == 0 => None,
            token => self.entries.iter().position(|it| it.token == token),
        }
    }

    fn search(&self, name: &[u8]) -> Option<usize> {
        self.entries.iter().position(|entry| {
            usize::from(entry.name_len) == name.len() && self.field(entry).name() == name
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
        let field = self.list.field(self.rest.next()?);
        Some((field.name(), field.value()))
    }
}

/// See [`HeaderList::get_all`].
#[derive(Clone)]
pub struct Values<'a> {
    first: Option<Field<'a>>,
    is_first_left: bool,
    rest: slice::Iter<'a, Entry>,
}

impl<'a> Iterator for Values<'a> {
    type Item = Value<'a>;

    #[inline(always)]
    fn next(&mut self) -> Option<Value<'a>> {
        match mem::take(&mut self.is_first_left) {
            true => Some(self.first?.value()),
            false if self.rest.len() == 0 => None,
            false => next_value(self.first?, &mut self.rest),
        }
    }
}

impl<'a> DoubleEndedIterator for Values<'a> {
    fn next_back(&mut self) -> Option<Value<'a>> {
        next_value(self.first?, (&mut self.rest).rev()).or_else(|| self.next())
    }
}

#[inline(never)]
fn next_value<'a>(first: Field<'a>, entries: impl Iterator<Item = &'a Entry>) -> Option<Value<'a>> {
    let mut fields = entries.map(|entry| Field { entry, ..first });
    fields.find(|field| field.repeats(first)).map(Field::value)
}
