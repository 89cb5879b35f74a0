//! Reads a `.env` file as the values of a Secret. No error quotes the file.
//!
//! The format has no specification. A value is read as python-dotenv reads it. Where Node's dotenv
//! or Compose would read another password, the line gets a warning, or an error if no reading is
//! the likely one.

use std::collections::BTreeMap;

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
const TOO_LARGE: &str = "the values are larger than 512 KiB; split the file";

const COMPOSE_DOLLAR: &str = "has a `$` that Skein keeps, but Compose would replace; if this file \
     was for Compose, write the value that Compose read, in single quotes";
const REFERENCE: &str = "has a `${NAME}` that Skein replaces, but Node's dotenv would keep; if this \
     file was for Node, use single quotes";
const QUOTED_REFERENCE: &str = "has a `${NAME}` that Skein keeps, but python-dotenv would replace; \
     if this file was for Python, use double quotes";
const NODE_COMMENT: &str = "has a `#` that Skein keeps, but at which Node's dotenv would end it; if \
     this file was for Node, remove the rest, and otherwise use single quotes";
const NODE_ESCAPE: &str = "has an escape that Skein replaces, but Node's dotenv would keep; if this \
     file was for Node, use single quotes";
const COMPOSE_ESCAPE: &str = "has a `\\0` that Skein keeps, but Compose would replace; if this file \
     was for Compose, write the value that Compose read, in single quotes";

/// The content of a `.env` file.
#[derive(Debug, Default, PartialEq, Eq)]
pub struct EnvFile {
    /// The last assignment to a name wins.
    pub variables: Variables,
    /// One for each value that other programs read differently, with its line.
    pub warnings: Vec<String>,
}

struct Assignment<'a> {
    name: &'a str,
    value: String,
    warning: Option<&'static str>,
}

/// Reads a `.env` file.
///
/// # Errors
/// The first line that is invalid or ambiguous.
pub fn parse_env_file(text: &str) -> Result<EnvFile, ValueError> {
    let text = text.replace("\r\n", "\n").replace('\r', "\n");
    let mut lines = (1..).zip(text.lines());
    let (mut file, mut capacity) = (EnvFile::default(), SECRET_BYTES_MAX);
    while let Some((number, line)) = lines.next() {
        // Files that were joined have a byte order mark in the middle.
        let line = line.trim_start_matches('\u{feff}').trim_start();
        if line.is_empty() || line.starts_with('#') {
            continue;
        }
        let error = |problem: &str| ValueError(format!("line {number}: {problem}"));
        let following = lines.by_ref().map(|(_, line)| line);
        let entry = assignment(line, following, &file.variables).map_err(error)?;
        capacity = capacity
            .checked_sub(entry.value.len())
            .ok_or_else(|| error(TOO_LARGE))?;
        let name = entry.name;
        let warning = entry
            .warning
            .map(|it| format!("line {number}: {name} {it}"));
        file.warnings.extend(warning);
        file.variables.insert(name.to_owned(), entry.value);
    }
    Ok(file)
}

/// Parses the assignment that starts in `line`. A quoted value may take `following` lines.
fn assignment<'a>(
    line: &'a str,
    following: impl Iterator<Item = &'a str>,
    earlier: &Variables,
) -> Result<Assignment<'a>, &'static str> {
    let (name, written) = line.split_once('=').ok_or(INVALID)?;
    let name = match Vec::from_iter(name.split_whitespace())[..] {
        [name] | ["export", name] if is_valid_key(name) => name,
        _ => return Err(INVALID),
    };
    let (value, warning) = match written.trim_start().as_bytes() {
        [b'\'', ..] => {
            let value = quoted('\'', &written.trim_start()[1..], following)?;
            if value.contains("\\\\") || value.contains("\\'") {
                return Err(AMBIGUOUS_ESCAPE);
            }
            let warning = value.contains("${").then_some(QUOTED_REFERENCE);
            (value, warning)
        }
        [b'"', ..] => {
            let text = quoted('"', &written.trim_start()[1..], following)?;
            let (text, warning) = unescape(&text)?;
            (expand(&text, earlier)?, dollar_warning(&text).or(warning))
        }
        [b'`', ..] => return Err(AMBIGUOUS_START),
        [b'#', b'!'..=u8::MAX, ..] if !written.starts_with('#') => return Err(AMBIGUOUS_START),
        _ => {
            let text = without_comment(written);
            let warning =
                dollar_warning(text).or_else(|| text.contains('#').then_some(NODE_COMMENT));
            (expand(text, earlier)?, warning)
        }
    };
    if value.contains('\0') {
        return Err(INVALID);
    }
    Ok(Assignment {
        name,
        value,
        warning,
    })
}

/// The text up to the closing `quote`, which only a comment may follow.
fn quoted<'a>(
    quote: char,
    first: &'a str,
    following: impl Iterator<Item = &'a str>,
) -> Result<String, &'static str> {
    let mut text = String::new();
    for line in [first].into_iter().chain(following) {
        let mut is_escaped = false;
        let end = line.find(|it| {
            let is_end = it == quote && !is_escaped;
            is_escaped = it == '\\' && !is_escaped;
            is_end
        });
        let Some(end) = end else {
            text.extend([line, "\n"]);
            continue;
        };
        return match line[end + 1..].trim_start().chars().next() {
            None | Some('#') => Ok(text + &line[..end]),
            Some(_) => Err(INVALID),
        };
    }
    Err(UNCLOSED)
}

/// Replaces the escapes of a value in double quotes. Returns it with its warning.
fn unescape(text: &str) -> Result<(String, Option<&'static str>), &'static str> {
    let (mut value, mut warning, mut chars) = (String::new(), None, text.chars());
    while let Some(char) = chars.next() {
        match (char == '\\').then(|| chars.next()).flatten() {
            None => value.push(char),
            Some('n') => value.push('\n'),
            Some('r') => value.push('\r'),
            Some(it @ ('t' | '"' | '\\')) => {
                value.push(if it == 't' { '\t' } else { it });
                warning = Some(NODE_ESCAPE);
            }
            Some('a' | 'b' | 'f' | 'v' | '\'' | '$') => return Err(AMBIGUOUS_ESCAPE),
            Some(other) => {
                value.extend([char, other]);
                warning = warning.or_else(|| (other == '0').then_some(COMPOSE_ESCAPE));
            }
        }
    }
    Ok((value, warning))
}

/// For a value outside single quotes.
fn dollar_warning(text: &str) -> Option<&'static str> {
    let is_name = |it: char| it.is_ascii_alphabetic() || it == '_';
    if text.contains("$$") || text.split('$').skip(1).any(|it| it.starts_with(is_name)) {
        return Some(COMPOSE_DOLLAR);
    }
    text.contains("${").then_some(REFERENCE)
}

/// To end an unquoted value at any `#` would cut a generated password short.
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
            assert_eq!(
                parse_env_file(text).unwrap().variables["A"],
                expected,
                "{text}"
            );
        }
    }

    #[test]
    fn a_value_that_other_programs_read_differently_gets_a_warning_with_its_line() {
        for (value, program) in [
            ("$$2y$$05$$hunter2", "Compose"),
            ("$HOME/hunter2", "Compose"),
            (r#""hunter2$x""#, "Compose"),
            (r#""hunter2\0""#, "Compose"),
            (r#""C:\\hunter2""#, "Node"),
            ("hunter2#1", "Node"),
            ("hunter2${B}", "Node"),
            ("'hunter2${B}'", "python-dotenv"),
            ("'$$hunter2#$x'", ""),
            (r#""hunter2\n#5$""#, ""),
            (r"C:\hunter2$1 # $note", ""),
        ] {
            let file = parse_env_file(&format!("B='1\n2'\nA={value}")).unwrap();
            assert_eq!(
                file.warnings.len(),
                usize::from(!program.is_empty()),
                "{value}"
            );
            for it in file.warnings {
                let is_clear = it.starts_with("line 3: A ") && it.contains(program);
                assert!(is_clear && !it.contains("hunter2"), "{it}");
            }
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

    #[test]
    fn the_error_for_large_values_gives_the_limit() {
        let error = parse_env_file(&format!("A=1\nB={}", "x".repeat(SECRET_BYTES_MAX)));
        let limit = format!("{} KiB", SECRET_BYTES_MAX >> 10);
        assert!(error.unwrap_err().0.contains(&limit));
    }

    proptest! {
        #[test]
        fn a_django_key_is_never_changed(key in "[a-z0-9!@#$%^&*()_=+-]{50}", quote in "['\"]?") {
            let variables = parse_env_file(&format!("A={quote}{key}{quote}\n")).unwrap().variables;
            prop_assert_eq!(&variables["A"], &key);
        }
    }
}
