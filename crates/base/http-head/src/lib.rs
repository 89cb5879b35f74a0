//! The header fields of an HTTP message, for every HTTP version (decision 0025).
//!
//! A [`HeaderList`] is one buffer of `name: value` lines, with the offsets of each field. A field is
//! validated and classified once, when it arrives. After that a well-known name is a [`Token`], the
//! absence of a field is a bit test, and unchanged lines are copied in runs.

mod field;
#[cfg(any(test, fuzzing))]
pub mod fuzz;
mod lines;
mod list;
mod name;
mod scan;
mod token;
mod value;

pub use field::Field;
pub use lines::{LineEnds, ParseError, request_line, status_line};
pub use list::{HeaderList, Iter, ListBuilder, Values};
pub use name::{Key, Name, NameClass, ValidName};
pub use scan::any_byte;
pub use token::{Token, TokenSet};
pub use value::{NotText, ValidValue, Value};
