//! Replaces each `{ from_file: PATH }` of a Settings by the file's text, before it is decoded.
//!
//! No spec can hold a path, so none is ever stored, and no node reads a file for it.

use proxy_syntax::tree::{Entry, INPUT_BYTES_MAX, Node, Style, SyntaxError, Value};

use crate::kind::Kind;
use crate::value::secret::trim_value;

/// Takes the name of an input and a path in it. Returns the file's text, or `problem; remedy`.
pub type ReadFile<'a> = &'a dyn Fn(&str, &str) -> Result<String, String>;

/// Resolves the files of one input.
pub(super) struct Resolver<'a> {
    source: &'a str,
    read: ReadFile<'a>,
    bytes: usize,
}

impl<'a> Resolver<'a> {
    pub(super) fn new(source: &'a str, read: ReadFile<'a>) -> Self {
        Self {
            source,
            read,
            bytes: 0,
        }
    }

    pub(super) fn document(&mut self, document: &mut Node) -> Result<(), SyntaxError> {
        let kind = document.field("kind").and_then(Node::text);
        match kind.map(|it| it.trim().parse::<Kind>()) {
            Some(Ok(Kind::Settings)) => self.layer(document),
            _ => Ok(()),
        }
    }

    /// The resource itself, or one of its overrides.
    fn layer(&mut self, layer: &mut Node) -> Result<(), SyntaxError> {
        for Entry { key, node, .. } in entries(layer) {
            match (&**key, &mut node.value) {
                (field @ ("env" | "files"), Value::Map(values)) => {
                    for value in values {
                        self.value(&mut value.node, field == "env")?;
                    }
                }
                ("overrides", Value::List(items)) => {
                    items.iter_mut().try_for_each(|it| self.layer(it))?;
                }
                _ => {}
            }
        }
        Ok(())
    }

    fn value(&mut self, value: &mut Node, is_variable: bool) -> Result<(), SyntaxError> {
        let position = value.position;
        let error = |text: String| SyntaxError::new(text, position);
        let [Entry { key, node, .. }] = entries(value) else {
            return Ok(());
        };
        if &**key == "template" {
            return self.value(node, is_variable);
        }
        let ("from_file", Some(path)) = (&**key, node.text()) else {
            return Ok(());
        };
        let mut text = (self.read)(self.source, path).map_err(error)?;
        self.bytes += text.len();
        if self.bytes > INPUT_BYTES_MAX {
            let limit = INPUT_BYTES_MAX >> 20;
            return Err(error(format!(
                "the files of this input exceed {limit} MiB; split it"
            )));
        }
        if is_variable {
            text = String::from_utf8_lossy(trim_value(text.as_bytes())).into_owned();
        }
        value.value = Value::Scalar(text.into(), Style::Quoted);
        Ok(())
    }
}

fn entries(node: &mut Node) -> &mut [Entry] {
    match &mut node.value {
        Value::Map(entries) => entries,
        _ => &mut [],
    }
}
