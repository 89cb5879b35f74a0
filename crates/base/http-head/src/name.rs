//! Field names, and the types that can stand for one.

use std::fmt;

use http::HeaderName;

use crate::scan::any_byte;
use crate::token::Token;

/// The name of a field in a list, in lower case.
#[derive(Clone, Copy)]
pub struct Name<'a> {
    pub(crate) token: Option<Token>,
    pub(crate) bytes: &'a [u8],
}

impl<'a> Name<'a> {
    /// The length of the longest valid name.
    pub const BYTES_MAX: usize = u16::MAX as usize;

    /// The name as text.
    #[inline]
    pub fn as_str(self) -> &'a str {
        match self.token {
            Some(token) => token.as_str(),
            None => str::from_utf8(self.bytes).expect("names are ASCII"),
        }
    }

    /// A copy that outlives the list.
    pub fn to_http(self) -> HeaderName {
        HeaderName::from_lowercase(self.bytes).expect("a list has only valid names")
    }
}

impl<K: Key + ?Sized> PartialEq<K> for Name<'_> {
    #[inline]
    fn eq(&self, other: &K) -> bool {
        self.bytes.eq_ignore_ascii_case(other.name_bytes())
    }
}

impl fmt::Display for Name<'_> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(self.as_str())
    }
}

impl fmt::Debug for Name<'_> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.as_str().fmt(f)
    }
}

/// What a list needs to know about a name. HPACK's tables keep it, so that it is computed once.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct NameClass {
    /// `None` unless it is well known.
    pub token: Option<Token>,
    /// It has characters other than lower-case letters, digits and hyphens.
    pub is_unusual: bool,
}

impl NameClass {
    /// Classifies any bytes.
    #[inline]
    pub fn of(name: &(impl Key + ?Sized)) -> Self {
        let token = name.token();
        Self {
            token,
            is_unusual: token.is_none() && is_unusual(name.name_bytes()),
        }
    }
}

fn is_unusual(name: &[u8]) -> bool {
    any_byte(name, |byte| {
        !(byte.is_ascii_lowercase() | byte.is_ascii_digit() | (byte == b'-'))
    })
}

/// A name to look up, in any case. A [`Token`] is the fastest.
pub trait Key {
    /// The name itself.
    fn name_bytes(&self) -> &[u8];

    /// Its token, if it is well known and in lower case.
    #[inline]
    fn token(&self) -> Option<Token> {
        Token::of(self.name_bytes())
    }
}

/// A name that is valid and in lower case, so that it can be added to a list.
pub trait ValidName: Key {}

impl Key for Token {
    #[inline]
    fn name_bytes(&self) -> &[u8] {
        self.as_str().as_bytes()
    }

    #[inline]
    fn token(&self) -> Option<Token> {
        Some(*self)
    }
}

impl Key for Name<'_> {
    #[inline]
    fn name_bytes(&self) -> &[u8] {
        self.bytes
    }

    #[inline]
    fn token(&self) -> Option<Token> {
        self.token
    }
}

impl<K: Key + ?Sized> Key for &K {
    #[inline]
    fn name_bytes(&self) -> &[u8] {
        K::name_bytes(self)
    }

    #[inline]
    fn token(&self) -> Option<Token> {
        K::token(self)
    }
}

macro_rules! keys {
    ($($type:ty),*) => {$(
        impl Key for $type {
            #[inline]
            fn name_bytes(&self) -> &[u8] {
                self.as_ref()
            }
        }
    )*};
}

keys!(HeaderName, String, str, [u8]);

impl ValidName for Token {}
impl ValidName for Name<'_> {}
impl ValidName for HeaderName {}
impl ValidName for &HeaderName {}
/// A literal. Debug builds check it.
impl ValidName for &'static str {}
