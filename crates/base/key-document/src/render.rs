//! Renders keys as one JSON document.

use crate::encoding::{Encoding, check_json};
use crate::error::Error;
use crate::tree::{Tree, sorted};

/// The quotes, the colon and the comma of one member.
const PUNCTUATION_BYTES: usize = 6;

/// Renders distinct keys, relative to their prefix, and their values as a JSON object.
///
/// The same keys give the same bytes, in whatever order they are passed. A JSON value is copied
/// as it is stored, so no number loses precision.
///
/// # Errors
/// The first key that does not fit into a document.
pub fn render<'a>(
    keys: impl IntoIterator<Item = (&'a [u8], &'a [u8])>,
    encoding: Encoding,
) -> Result<String, Error> {
    render_mixed(keys, &|_| encoding)
}

/// Like [`render()`], with an encoding for each key.
///
/// # Errors
/// The first key that does not fit into a document.
pub fn render_mixed<'a>(
    keys: impl IntoIterator<Item = (&'a [u8], &'a [u8])>,
    encoding: &dyn Fn(&str) -> Encoding,
) -> Result<String, Error> {
    let entries = sorted(keys);
    // A string that grows by doubling would hold up to twice the document's size.
    let sizes = entries
        .iter()
        .map(|it| it.key.len() + it.value.len() + PUNCTUATION_BYTES);
    let mut out = String::with_capacity(sizes.sum::<usize>() + PUNCTUATION_BYTES);
    write_object(&mut out, Tree::root(&entries), encoding)?;
    Ok(out)
}

fn write_object(
    out: &mut String,
    tree: Tree<'_>,
    encoding: &dyn Fn(&str) -> Encoding,
) -> Result<(), Error> {
    let (mut children, mut separator) = (tree.children()?, "");
    out.push('{');
    while let Some(child) = children.peek() {
        children.advance(child.entries.len());
        out.push_str(std::mem::replace(&mut separator, ","));
        write_string(out, children.name(child.path));
        out.push(':');
        let written = match child.leaf() {
            Some(value) => write_value(out, value, encoding(child.path)),
            None => write_object(out, child, encoding),
        };
        written.map_err(|error| error.at(child.path))?;
    }
    out.push('}');
    Ok(())
}

fn write_value(out: &mut String, value: &[u8], encoding: Encoding) -> Result<(), Error> {
    let text = str::from_utf8(value).map_err(|_| {
        Error::with_remedy(
            "the value is not UTF-8 text",
            "encode it, or move it to another prefix",
        )
    })?;
    match encoding {
        Encoding::Text => write_string(out, text),
        Encoding::Json => {
            check_json(value)?;
            out.push_str(text.trim_ascii());
        }
    }
    Ok(())
}

pub(crate) fn write_string(out: &mut String, text: &str) {
    out.push_str(&serde_json::to_string(text).expect("a string can be serialized"));
}
