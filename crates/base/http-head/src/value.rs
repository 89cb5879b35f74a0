//! Field values.

use std::fmt;

use http::HeaderValue;

use crate::scan::has_control;

/// A borrowed value. It has no control characters except tabs.
#[derive(Clone, Copy)]
pub struct Value<'a> {
    pub(crate) bytes: &'a [u8],
    pub(crate) is_sensitive: bool,
}

/// A value has bytes outside of ASCII.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct NotText;

impl<'a> Value<'a> {
    /// `None` if the bytes are invalid.
    #[inline]
    pub fn new(bytes: &'a [u8]) -> Option<Self> {
        (!has_control(bytes)).then_some(Self {
            bytes,
            is_sensitive: false,
        })
    }

    /// The value itself.
    #[inline]
    pub fn as_bytes(self) -> &'a [u8] {
        self.bytes
    }

    /// The value as text, if it is ASCII.
    #[inline]
    pub fn to_str(self) -> Result<&'a str, NotText> {
        let text = str::from_utf8(self.bytes).ok();
        text.filter(|text| text.is_ascii()).ok_or(NotText)
    }

    /// Its length in bytes.
    #[inline]
    pub fn len(self) -> usize {
        self.bytes.len()
    }

    /// Whether that is 0.
    #[inline]
    pub fn is_empty(self) -> bool {
        self.bytes.is_empty()
    }

    /// Whether it must stay out of compression tables and debug output.
    #[inline]
    pub fn is_sensitive(self) -> bool {
        self.is_sensitive
    }

    /// A copy that outlives the list.
    pub fn to_http(self) -> HeaderValue {
        let mut value = HeaderValue::from_bytes(self.bytes).expect("the same bytes are valid");
        value.set_sensitive(self.is_sensitive);
        value
    }
}

impl AsRef<[u8]> for Value<'_> {
    #[inline]
    fn as_ref(&self) -> &[u8] {
        self.bytes
    }
}

impl<T: AsRef<[u8]> + ?Sized> PartialEq<T> for Value<'_> {
    #[inline]
    fn eq(&self, other: &T) -> bool {
        self.bytes == other.as_ref()
    }
}

impl fmt::Debug for Value<'_> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self.is_sensitive {
            true => f.write_str("Sensitive"),
            false => write!(f, "\"{}\"", self.bytes.escape_ascii()),
        }
    }
}

/// A value that can be added to a list.
pub trait ValidValue {
    /// Borrows it.
    fn as_value(&self) -> Value<'_>;
}

impl ValidValue for Value<'_> {
    #[inline]
    fn as_value(&self) -> Value<'_> {
        *self
    }
}

impl ValidValue for HeaderValue {
    #[inline]
    fn as_value(&self) -> Value<'_> {
        Value {
            bytes: self.as_bytes(),
            is_sensitive: self.is_sensitive(),
        }
    }
}

impl ValidValue for &HeaderValue {
    #[inline]
    fn as_value(&self) -> Value<'_> {
        HeaderValue::as_value(self)
    }
}

/// A literal. Debug builds check it.
impl ValidValue for &'static str {
    #[inline]
    fn as_value(&self) -> Value<'_> {
        Value {
            bytes: self.as_bytes(),
            is_sensitive: false,
        }
    }
}
