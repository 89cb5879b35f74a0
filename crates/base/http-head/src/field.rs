//! The position of one field in a list's buffer.

use std::ops::Range;

use crate::name::Name;
use crate::token::Token;
use crate::value::Value;

pub(crate) const SENSITIVE: u8 = 1;
/// It was not received.
pub(crate) const ADDED: u8 = 2;

/// A line that consists of a lower-case name, a colon, a space, a value, and CR LF.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Entry {
    pub(crate) start: u32,
    pub(crate) end: u32,
    pub(crate) name_len: u16,
    pub(crate) token: Option<Token>,
    pub(crate) flags: u8,
}

impl Entry {
    #[inline]
    pub(crate) fn has(&self, flag: u8) -> bool {
        self.flags & flag != 0
    }

    #[inline]
    pub(crate) fn line(&self) -> Range<usize> {
        self.start as usize..self.end as usize
    }
}

/// A field of a list. Its token can be tested without touching its bytes.
#[derive(Clone, Copy)]
pub struct Field<'a> {
    pub(crate) buffer: &'a [u8],
    pub(crate) entry: &'a Entry,
}

impl<'a> Field<'a> {
    /// `None` unless its name is well known.
    #[inline]
    pub fn token(self) -> Option<Token> {
        self.entry.token
    }

    /// Its name.
    #[inline]
    pub fn name(self) -> Name<'a> {
        let start = self.entry.start as usize;
        Name {
            token: self.entry.token,
            bytes: &self.buffer[start..start + usize::from(self.entry.name_len)],
        }
    }

    /// Its value.
    #[inline]
    pub fn value(self) -> Value<'a> {
        let line = self.entry.line();
        Value {
            bytes: &self.buffer[line.start + usize::from(self.entry.name_len) + 2..line.end - 2],
            is_sensitive: self.entry.has(SENSITIVE),
        }
    }

    /// Whether it has the same name as `other`.
    #[inline]
    pub(crate) fn repeats(self, other: Self) -> bool {
        self.token() == other.token()
            && (self.token().is_some() || self.name().bytes == other.name().bytes)
    }
}
