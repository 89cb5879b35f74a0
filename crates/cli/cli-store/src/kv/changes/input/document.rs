//! The maps of `kv apply`, in one form for every file format, and how they are merged.

use std::collections::HashMap;
use std::sync::Arc;

use key_document::{Shape, Source};
use proxy_syntax::tree::Position;

/// A value, and where it was written.
pub(super) struct Field {
    pub(super) content: Content,
    pub(super) file: Arc<str>,
    /// The position of its name, if it has one.
    pub(super) position: Position,
}

pub(super) enum Content {
    String(String),
    /// A scalar as YAML writes it without quotes.
    Plain(String),
    List(Vec<Field>),
    Map(Entries),
}

/// The fields of a map in their written order, on which a map of patterns may depend.
pub(super) type Entries = Vec<(String, Field)>;

/// Adds `later` to `entries`. Two maps of one name are merged, and any other value is replaced.
pub(super) fn merge(entries: &mut Entries, later: Entries) {
    let names = entries.iter().map(|(name, _)| name.clone());
    let mut indexes: HashMap<String, usize> = names.zip(0..).collect();
    for (name, field) in later {
        let index = *indexes.entry(name.clone()).or_insert(entries.len());
        let Some((_, earlier)) = entries.get_mut(index) else {
            entries.push((name, field));
            continue;
        };
        match (&mut earlier.content, field.content) {
            (Content::Map(nested), Content::Map(later)) => merge(nested, later),
            (_, content) => *earlier = Field { content, ..field },
        }
    }
}

pub(super) fn by_reference(entries: &Entries) -> Vec<(&str, &Field)> {
    Vec::from_iter(entries.iter().map(|(name, field)| (&**name, field)))
}

impl<'a> Source<'a> for &'a Field {
    fn shape(self) -> Shape<'a, Self> {
        match &self.content {
            Content::String(text) => Shape::Quoted(text),
            Content::Plain(text) => Shape::Plain(text),
            Content::List(items) => Shape::List(items.iter().collect()),
            Content::Map(entries) => Shape::Map(by_reference(entries)),
        }
    }
}
