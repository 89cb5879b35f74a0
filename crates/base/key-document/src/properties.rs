//! Reads a `.properties` file, as `java.util.Properties.load(Reader)` specifies.

/// The white space of the format.
const BLANKS: [char; 3] = [' ', '\t', '\x0c'];

/// One assignment. A dot in its name does not nest, because `a.b` and `a.b.c` may both have values.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Property {
    /// The name.
    pub name: String,
    /// The value, which is always text.
    pub value: String,
    /// The line on which it starts, counted from 1.
    pub line: usize,
}

/// A line that cannot be read.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
#[error("line {line}: {problem}")]
pub struct PropertiesError {
    line: usize,
    problem: &'static str,
}

/// The assignments of a file, in its order. Where a name repeats, Java keeps the last.
///
/// # Errors
/// An invalid `\u` escape, or Spring's separator of documents.
pub fn parse_properties(text: &str) -> Result<Vec<Property>, PropertiesError> {
    let text = text.replace("\r\n", "\n");
    let mut lines = (1..).zip(text.split(['\n', '\r']));
    let mut properties = Vec::new();
    while let Some((line, first)) = lines.next() {
        let error = |problem| PropertiesError { line, problem };
        // Read as a comment, it would let every profile override the ones before it.
        if matches!(first.trim_end(), "#---" | "!---") {
            return Err(error(
                "Spring begins a second document here; move it to a file of its own",
            ));
        }
        // Files that were joined have a byte order mark in the middle.
        let first = first.trim_start_matches('\u{feff}');
        let mut part = first.trim_start_matches(BLANKS);
        // After a lone backslash, the next line may still be a comment.
        if part.starts_with(['#', '!']) || part == "\\" {
            continue;
        }
        let mut joined = String::new();
        while (part.len() - part.trim_end_matches('\\').len()) % 2 == 1 {
            joined.push_str(&part[..part.len() - 1]);
            part = lines.next().map_or("", |(_, next)| next);
            part = part.trim_start_matches(BLANKS);
        }
        joined.push_str(part);
        if joined.is_empty() {
            continue;
        }
        let (name, value) = split(&joined);
        let (name, value) = unescape(name).zip(unescape(value)).ok_or_else(|| {
            error(
                "a `\\u` is not followed by the code of a character; write `\\\\` for a backslash",
            )
        })?;
        properties.push(Property { name, value, line });
    }
    Ok(properties)
}

/// The name and the value of a line, still escaped.
fn split(line: &str) -> (&str, &str) {
    let mut is_escaped = false;
    let end = line.find(|it| {
        let is_end = !is_escaped && (BLANKS.contains(&it) || it == '=' || it == ':');
        is_escaped = !is_escaped && it == '\\';
        is_end
    });
    let (name, rest) = line.split_at(end.unwrap_or(line.len()));
    let rest = rest.trim_start_matches(BLANKS);
    let value = rest.strip_prefix(['=', ':']).unwrap_or(rest);
    (name, value.trim_start_matches(BLANKS))
}

fn unescape(text: &str) -> Option<String> {
    // Two escapes may be the halves of one character.
    let (mut units, mut chars) = (Vec::new(), text.chars());
    while let Some(char) = chars.next() {
        let char = match (char == '\\').then(|| chars.next()).flatten() {
            Some('u') => {
                let digit = |code: u32, _| Some(code * 16 + chars.next()?.to_digit(16)?);
                units.push(u16::try_from((0..4).try_fold(0, digit)?).ok()?);
                continue;
            }
            Some('t') => '\t',
            Some('n') => '\n',
            Some('r') => '\r',
            Some('f') => '\x0c',
            escaped => escaped.unwrap_or(char),
        };
        units.extend_from_slice(char.encode_utf16(&mut [0; 2]));
    }
    String::from_utf16(&units).ok()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_comment_after_a_lone_backslash_is_no_key() {
        assert_eq!(parse_properties("\\\n# a = 1\nb = 2").unwrap().len(), 1);
    }
}
