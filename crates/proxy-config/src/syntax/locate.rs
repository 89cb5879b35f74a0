//! Finds again where something was written, for faults that are found without the text.
//!
//! Owns no fault. Costs a reading of the text, and so is for texts in which something is wrong.

use std::sync::Arc;

use crate::diagnostic::Location;
use crate::syntax::tree::{Node, parse_yaml};

/// One input, as [`parse_sources`](crate::parse_sources) read it.
#[derive(Debug)]
pub struct SourceMap {
    file: Arc<str>,
    documents: Vec<Node>,
}

impl SourceMap {
    /// Reads an input anew; one that is no YAML has no places.
    pub fn new(source: &str, text: &str) -> Self {
        Self {
            file: source.into(),
            documents: parse_yaml(text).unwrap_or_default(),
        }
    }

    /// The place of the field at `path`, such as `routes[2].to`, in the resource that is written at
    /// `resource`; or of the last one on the way there that is written.
    pub fn locate(&self, resource: &Location, path: &str) -> Option<Location> {
        let mut documents = self.documents.iter();
        let document = documents.find(|it| {
            (it.position.line, it.position.column) == (resource.line, resource.column)
        })?;
        let position = document.locate(path);
        Some(Location {
            file: self.file.clone(),
            line: position.line,
            column: position.column,
        })
    }
}
