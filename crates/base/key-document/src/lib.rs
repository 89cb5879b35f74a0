//! The mapping between the keys below a prefix and one document, in both directions.
//!
//! [`flatten()`] turns a document into keys. [`render()`] turns keys into JSON, and [`parse()`] into a
//! serde type. Keys are relative to the prefix, and `/` separates their levels.
//!
//! | keys | document |
//! |---|---|
//! | `db/host` | `{"db": {"host": …}}` |
//! | `db` or `db/` with a value, beside `db/host` | an error that names `db` |
//! | an empty `db` beside `db/host`, or an empty `db/` | a folder, as some tools create them |
//! | `a//b` | `{"a": {"": {"b": …}}}`; [`flatten()`] never writes such a key |
//! | a value that is not UTF-8 | an error, unless the type wants bytes or ignores the key |
//! | a key that is not UTF-8 | omitted |
//! | the key of a lock | omitted, by [`Encoding::includes`] |
//! | more than [`DEPTH_MAX`] levels | an error |

mod encoding;
mod error;
mod flatten;
#[cfg(any(test, fuzzing))]
pub mod fuzz;
mod parse;
mod properties;
mod render;
mod scalar;
mod tree;

pub use encoding::{Encoding, UnknownEncoding, check_json, is_lock};
pub use error::Error;
pub use flatten::{Conversion, Problem, Refusal, RefusedField, Shape, Source, flatten};
pub use parse::parse;
pub use properties::{PropertiesError, Property, parse_properties};
pub use render::{render, render_mixed};
pub use tree::DEPTH_MAX;

#[cfg(test)]
mod tests;
