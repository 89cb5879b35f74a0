//! Maps a field path back to its source position, for diagnostics that are produced without the
//! source text.
//!
//! This parses the input again, so use it only when there is an error to report.

use std::collections::HashMap;
use std::sync::Arc;

use crate::diagnostic::Location;
use crate::documents::unwrapped;
use crate::tree::Node;
use crate::tree::yaml::parse_yaml;

/// The documents of one input, with their positions.
#[derive(Debug)]
pub struct SourceMap {
    file: Arc<str>,
    /// The resources, by line and column.
    documents: HashMap<(usize, usize), Node>,
}

impl SourceMap {
    /// Parses an input. Invalid YAML yields a map without positions.
    pub fn new(source: &str, text: &str) -> Self {
        let documents = unwrapped(parse_yaml(text).unwrap_or_default()).into_iter();
        let by_position = |it: Node| ((it.position.line, it.position.column), it);
        Self {
            file: source.into(),
            documents: documents.map(by_position).collect(),
        }
    }

    /// The position of the field at `path` (such as `routes[2].to`) in the resource that starts at
    /// `resource`, or of its deepest existing ancestor.
    pub fn locate(&self, resource: &Location, path: &str) -> Option<Location> {
        let document = self.documents.get(&(resource.line, resource.column))?;
        let position = document.locate(path);
        Some(Location {
            file: self.file.clone(),
            line: position.line,
            column: position.column,
        })
    }
}
