//! YAML and JSON input: parsing into a tree with source positions, and decoding into typed values.
//!
//! The crate is pure, and no request runs it. `proxy-config` decodes its resources with it. Each
//! module imports only from those above it in this table:
//!
//! | module | contents |
//! |---|---|
//! | `diagnostic` | errors with a position and a remedy |
//! | [`decimal`] | exact decimal numbers |
//! | [`expansion`] | the limit on what an input expands to |
//! | [`tree`] | documents as trees, and the YAML and JSON parsers |
//! | [`decode`] | trees to typed values, with every error |
//! | `documents` | the resources in documents that wrap them |
//! | `locate` | the position of a field in its input |
//! | `root_cause` | errors that come from how a text was copied or generated |
//! | `source` | the entry points for a named input |

pub mod decimal;
pub mod decode;
mod diagnostic;
mod documents;
pub mod expansion;
mod locate;
mod root_cause;
mod source;
pub mod tree;

pub use diagnostic::{Diagnostic, EXPOSED_PRIVATE_KEY, Location, nearest, suggest};
pub use documents::unwrapped;
pub use locate::SourceMap;
pub use root_cause::with_root_cause;
pub use source::{decode_text, only_document, parse_settings, parse_trees};
pub use tree::json::parse_json;
