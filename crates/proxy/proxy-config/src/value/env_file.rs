//! Reads a `.env` file as the values of a Secret. No error quotes the file.
//!
//! The format has no specification. `dotenvor` parses each assignment, and this module refuses what
//! python-dotenv, Node's dotenv and Compose would turn into different passwords.

use std::collections::BTreeMap;

use dotenvor::{Entry, Error, ParseErrorKind};

use crate::value::ValueError;
use crate::value::secret::{SECRET_BYTES_MAX, is_valid_key};

type Variables = BTreeMap<String, String>;

const INVALID: &str = "this is not an assignment; write NAME=value or NAME='value', with a name \
     of 1 to 128 letters, digits, `_`, `.` or `-`";
const UNCLOSED: &str = "the quote is never closed; add the closing quote";
const AMBIGUOUS_ESCAPE: &str = "programs read a backslash in this value differently; use double \
     quotes, and `\\\\` for each backslash";
const AMBIGUOUS_START: &str =
    "programs read a value that starts like this differently; put it in single quotes";
const AMBIGUOUS_DOLLAR: &str = "programs read a `$` in this value differently; write `${NAME}` for \
     a variable that an earlier line sets, or use single quotes to keep the text";
const TOO_LARGE: &str = "the values are larger than a Secret can be; split the file";

/// The variables of a `.env` file. The last assignment to a name wins.
///
/// # Errors
/// The first line that is invalid or ambiguous.
pub fn parse_env_file(text: &str) -> Result<BTreeMap<String, String>, ValueError> {
    let text = text.replace("\r\n", "\n").replace('\r', "\n");
    let mut lines = (1..).zip(text.lines());
    let (mut variables, mut capacity) = (Variables::new(), SECRET_BYTES_MAX);
    while let Some((number, line)) = lines.next() {
        // Files that were joined have a byte order mark in the middle.
        let line = line.trim_start_matches('\u{feff}').trim_start();
        // Given the whole file, the parser would let a quote in a comment hide the next lines.
        if line.is_empty() || line.starts_with('#') {
            continue;
        }
        let error = |problem: &str| ValueError(format!("line {number}: {problem}"));
        let following = lines.by_ref().map(|(_, line)| line);
        let entry = assignment(line, following, &variables).map_err(error)?;
        capacity = capacity
            .checked_sub(entry.value.len())
            .ok_or_else(|| error(TOO_LARGE))?;
        variables.insert(entry.key, entry.value);
    }
    Ok(variables)
}

/// Parses the assignment that starts in `line`. A quoted value may take `following` lines.
fn assignment<'a>(
    line: &str,
    mut following: impl Iterator<Item = &'a str>,
    earlier: &Variables,
) -> Result<Entry, &'static str> {
    let (_, written) = line.split_once('=').ok_or(INVALID)?;
    let quote = match written.trim_start().as_bytes() {
        [quote @ (b'"' | b'\''), ..] => Some(char::from(*quote)),
        [b'`', ..] => return Err(AMBIGUOUS_START),
        [b'#', b'!'..=u8::MAX, ..] if !written.starts_with('#') => return Err(AMBIGUOUS_START),
        _ => None,
    };
    let mut text = line.to_owned();
    let mut entry = loop {
        match dotenvor::parse_str(&text) {
            Ok(mut entries) => break entries.pop().ok_or(INVALID)?,
            Err(Error::Parse(it)) if it.kind == ParseErrorKind::UnterminatedQuote => {
                let may_close = following.any(|next| {
                    text.extend(["\n", next]);
                    quote.is_some_and(|quote| next.contains(quote))
                });
                if !may_close {
                    return Err(UNCLOSED);
                }
            }
            Err(_) => return Err(INVALID),
        }
    };
    if !is_valid_key(&entry.key) || text.contains('\0') {
        return Err(INVALID);
    }
    let has_escape = |text: &str, letters: &[char]| {
        text.match_indices('\\')
            .any(|(at, _)| text[at + 1..].starts_with(letters))
    };
    match quote {
        Some('\'') if has_escape(&entry.value, &['\\', '\'']) => return Err(AMBIGUOUS_ESCAPE),
        Some('\'') => {}
        Some(_) if has_escape(&text.replace("\\\\", ""), &['a', 'b', 'f', 'v', '\'', '$']) => {
            return Err(AMBIGUOUS_ESCAPE);
        }
        Some(_) => entry.value = expand(&entry.value, earlier)?,
        None => entry.value = expand(without_comment(written), earlier)?,
    }
    Ok(entry)
}

/// The parser ends an unquoted value at any `#`, which would cut a generated password short.
fn without_comment(value: &str) -> &str {
    let mut before_hashes = value.match_indices('#').map(|(at, _)| &value[..at]);
    let before_comment = before_hashes.find(|it| it.ends_with(char::is_whitespace));
    before_comment.unwrap_or(value).trim()
}

/// Replaces each `${NAME}`. The environment of this process is never consulted.
fn expand(value: &str, earlier: &Variables) -> Result<String, &'static str> {
    let mut pieces = value.split('$');
    let mut expanded = pieces.next().unwrap_or_default().to_owned();
    for piece in pieces {
        let mut words = piece.split(|it: char| !it.is_ascii_alphanumeric() && it != '_');
        if let Some(braced) = piece.strip_prefix('{') {
            let (name, rest) = braced.split_once('}').ok_or(AMBIGUOUS_DOLLAR)?;
            let known = earlier
                .get(name)
                .filter(|_| !expanded.ends_with(['\\', '$']));
            expanded.extend([known.ok_or(AMBIGUOUS_DOLLAR)?.as_str(), rest]);
        } else if words.next().is_some_and(|name| earlier.contains_key(name)) {
            return Err(AMBIGUOUS_DOLLAR);
        } else {
            expanded.extend(["$", piece]);
        }
        if expanded.len() > SECRET_BYTES_MAX {
            return Err(TOO_LARGE);
        }
    }
    Ok(expanded)
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    #[test]
    fn reads_files_as_people_write_them() {
        for (text, expected) in [
            ("\u{feff}export A = two words # note\r\n", "two words"),
            ("A=django-insecure-$k#(x)=$$!", "django-insecure-$k#(x)=$$!"),
            ("A=#fff", "#fff"),
            ("A=", ""),
            ("A= # optional", ""),
            ("A=1\nA=2", "2"),
            ("# B=\"old\nA=it's", "it's"),
            ("A=\"a\r\n# b\r\n\r\nc\" # note\r\nB=1", "a\n# b\n\nc"),
            (r#"A="a\n\"b\"\\b""#, "a\n\"b\"\\b"),
            (r"A=C:\new", r"C:\new"),
            ("A='${HOME} # x'", "${HOME} # x"),
            ("B=1\nA=\"x${B}y\"", "x1y"),
        ] {
            assert_eq!(parse_env_file(text).unwrap()["A"], expected, "{text}");
        }
    }

    #[test]
    fn an_error_has_the_line_but_not_the_value() {
        for line in [
            "hunter2",
            "A: hunter2",
            "hunter2+=",
            "A='hunter2",
            "A='hunter2'x",
            "A=`hunter2`",
            "A = #hunter2",
            "A=hunter2${PATH}",
            "A=${B:-hunter2}",
            "A=hunter2$B",
            r"A='hunter2\\x'",
            r#"A="hunter2\b""#,
        ] {
            let error = parse_env_file(&format!("B='1\n2'\n{line}\nC=3"))
                .unwrap_err()
                .0;
            assert!(
                error.starts_with("line 3: ") && !error.contains("hunter2"),
                "{line}"
            );
        }
    }

    proptest! {
        #[test]
        fn a_django_key_is_never_changed(key in "[a-z0-9!@#$%^&*()_=+-]{50}", quote in "['\"]?") {
            let variables = parse_env_file(&format!("A={quote}{key}{quote}\n")).unwrap();
            prop_assert_eq!(&variables["A"], &key);
        }
    }
}
