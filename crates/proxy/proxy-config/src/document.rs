//! YAML and JSON documents as trees with source positions, for reading other products' config.
//!
//! This module only re-exports.

pub use crate::pipeline::parse::parse_trees;
pub use crate::syntax::root_cause::with_root_cause;
pub use crate::syntax::tree::{Entry, Node, Position, Style, Value};
