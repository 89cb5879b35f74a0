//! Finds the root cause when an input is rejected because of how it was copied or generated: a
//! no-break space, typographic quotes, a Markdown fence, an unrendered template.
//!
//! Runs only after a failure, so such characters stay valid where they are content. A character is
//! blamed only if replacing it changes the errors. Never quotes the input, which may hold a key.

use crate::diagnostic::{Diagnostic, Location};
use crate::tree::encoding::check_size;
use crate::tree::yaml::parse_yaml;

/// The most characters that are tested as the cause; each test parses the input again.
const SUSPECTS_MAX: usize = 8;

/// How the placeholders of Jinja, Helm and `envsubst` begin.
const PLACEHOLDERS: [&str; 3] = ["{{", "{%", "${"];

/// The ASCII characters that U+FF01 to U+FF5E are the full-width forms of.
const GRAPHIC_ASCII: &str = r##"!"#$%&'()*+,-./0123456789:;<=>?@ABCDEFGHIJKLMNOPQRSTUVWXYZ[\]^_`abcdefghijklmnopqrstuvwxyz{|}~"##;

/// A character that looks like an ASCII one, or like nothing.
#[derive(Clone, Copy)]
struct Lookalike {
    name: &'static str,
    /// The text that was probably meant.
    plain: &'static str,
}

/// A [`Lookalike`] in the input.
struct Suspect {
    character: char,
    offset: usize,
    line: usize,
    column: usize,
}

fn lookalike(character: char) -> Option<Lookalike> {
    let (name, plain) = match character {
        '\t' | '\n' | '\r' | ' '..='~' => return None,
        '\u{a0}' | '\u{2007}' | '\u{202f}' => ("a no-break space", " "),
        '\u{85}' | '\u{2028}' | '\u{2029}' => ("a Unicode line separator", "\n"),
        '\u{feff}' => ("a byte order mark", ""),
        '\u{ad}' => ("a soft hyphen", ""),
        '\u{200b}'..='\u{200f}' | '\u{202a}'..='\u{202e}' | '\u{2060}'..='\u{2069}' => {
            ("an invisible character", "")
        }
        '\u{201c}'..='\u{201f}' | '\u{ab}' | '\u{bb}' => ("a typographic quote", "\""),
        '\u{2018}'..='\u{201b}' => ("a typographic quote", "'"),
        '\u{2010}'..='\u{2015}' | '\u{2212}' => ("a typographic dash", "-"),
        '\u{2022}' => ("a bullet", "-"),
        '\u{ff1a}' => ("a full-width colon", ": "),
        '\u{ff0c}' => ("a full-width comma", ", "),
        '\u{ff01}'..='\u{ff5e}' => {
            let index = character as usize - 0xff01;
            ("a full-width character", &GRAPHIC_ASCII[index..=index])
        }
        _ if character.is_control() => ("a control character", ""),
        _ if character.is_whitespace() => ("a typographic space", " "),
        _ => return None,
    };
    Some(Lookalike { name, plain })
}

/// Calls `read` on `text`. If that fails for one of the causes that this module knows, the errors
/// name the cause instead of its symptoms.
///
/// # Errors
/// The cause, or else the errors of `read`.
pub fn with_root_cause<T>(
    source: &str,
    text: &str,
    read: impl Fn(&str) -> Result<T, Vec<Diagnostic>>,
) -> Result<T, Vec<Diagnostic>> {
    let text = text.strip_prefix('\u{feff}').unwrap_or(text);
    read(text).map_err(|errors| {
        if check_size(text.len()).is_err() {
            return errors;
        }
        let errors_of = |text: &str| read(text).err().unwrap_or_default();
        let cause = foreign_line(source, text, &errors).map(|error| vec![error]);
        let cause = cause.or_else(|| foreign_character(source, text, &errors, errors_of));
        cause.unwrap_or(errors)
    })
}

fn error_at(source: &str, text: &str, line: usize, column: usize) -> Diagnostic {
    let file = source.into();
    Diagnostic::new(source, "", text).at(Some(Location { file, line, column }))
}

fn lines_of<'a>(errors: impl IntoIterator<Item = &'a Diagnostic>) -> Vec<usize> {
    let locations = errors
        .into_iter()
        .filter_map(|error| error.location.as_ref());
    locations.map(|location| location.line).collect()
}

/// The first line that is not YAML at all.
fn foreign_line(source: &str, text: &str, errors: &[Diagnostic]) -> Option<Diagnostic> {
    let syntax_error = parse_yaml(text).err().map(|error| error.position.line);
    // A placeholder in a valid value is content, unless an error quotes it.
    let quotes_placeholder =
        |error: &&Diagnostic| PLACEHOLDERS.iter().any(|it| error.message.contains(it));
    let quoted = lines_of(errors.iter().filter(quotes_placeholder));
    (1..).zip(text.lines()).find_map(|(number, line)| {
        let content = line.trim_start_matches([' ', '\t']);
        let indent = &line[..line.len() - content.len()];
        let is_syntax_error = syntax_error == Some(number);
        // Other indented lines may be part of a block scalar, such as the body of a response.
        let is_structure = indent.is_empty() || is_syntax_error;
        let starts =
            |marks: &[&str]| is_structure && marks.iter().any(|it| content.starts_with(it));
        let cause = if starts(&["```", "~~~"]) {
            "this line is a Markdown code fence; keep only the text between the fences"
        } else if starts(&["<<<<<<< ", ">>>>>>> "]) {
            "this line is a merge conflict marker; resolve the conflict"
        } else if starts(&["<!DOCTYPE", "<!doctype", "<html"]) {
            "this is an HTML page; download the raw file instead"
        } else if is_syntax_error && indent.contains('\t') {
            "this line is indented with a tab, which YAML forbids; indent with spaces"
        } else if syntax_error.is_some() && starts(&["//", "/*"]) {
            "this line is a C-style comment, which YAML and JSON lack; start it with `#`"
        } else if starts(&["{{", "{%"])
            || ((is_syntax_error || quoted.contains(&number)) && has_placeholder(content))
        {
            "this line has a template placeholder; render the template first"
        } else {
            return None;
        };
        Some(error_at(source, cause, number, indent.len() + 1))
    })
}

/// Whether a placeholder starts the line or a value in it.
fn has_placeholder(line: &str) -> bool {
    let values = without_comment(line).split([':', '[', ',']);
    let mut values = values.map(|value| value.trim_start_matches([' ', '-', '"', '\'']));
    values.any(|value| PLACEHOLDERS.iter().any(|it| value.starts_with(it)))
}

fn without_comment(line: &str) -> &str {
    match line.starts_with('#') {
        true => "",
        false => line.split(" #").next().unwrap_or(line),
    }
}

/// The character that causes the `original` errors, followed by the errors that remain without any
/// of its kind.
fn foreign_character(
    source: &str,
    text: &str,
    original: &[Diagnostic],
    errors_of: impl Fn(&str) -> Vec<Diagnostic>,
) -> Option<Vec<Diagnostic>> {
    let suspects = suspects(text, &lines_of(original));
    if suspects.is_empty() {
        return None;
    }
    let same = |a: &[Diagnostic], b: &[Diagnostic]| {
        let gist = |error: &Diagnostic| (error.path.clone(), error.message.clone());
        a.iter().map(gist).eq(b.iter().map(gist))
    };
    let remaining = errors_of(&plain_text(text, None));
    if same(original, &remaining) {
        return None;
    }
    let matters = |suspect: &&Suspect| {
        let errors = errors_of(&plain_text(text, Some(suspect.offset)));
        !same(&errors, &remaining)
    };
    let culprit = suspects.iter().find(matters)?;
    let Lookalike { name, plain } = lookalike(culprit.character)?;
    let remedy = match plain {
        "" => "remove it and any others like it".to_owned(),
        " " => "replace it and any others like it with a plain space".to_owned(),
        "\n" => "replace it and any others like it with a newline".to_owned(),
        _ => format!(
            "replace it with `{}`, and any others like it with their ASCII forms",
            plain.trim_end()
        ),
    };
    let code = u32::from(culprit.character);
    let cause = format!("this line has {name} (U+{code:04X}); {remedy}");
    let cause = error_at(source, &cause, culprit.line, culprit.column);
    Some(std::iter::once(cause).chain(remaining).collect())
}

/// The lookalikes outside comments that are nearest to the first of the `reported` lines.
fn suspects(text: &str, reported: &[usize]) -> Vec<Suspect> {
    let target = reported.first().copied().unwrap_or(1);
    let mut nearest: Vec<Suspect> = Vec::new();
    let mut start = 0;
    for (line, content) in (1usize..).zip(text.split_inclusive('\n')) {
        let characters = (1..).zip(without_comment(content).char_indices());
        let found = characters.filter(|(_, (_, character))| lookalike(*character).is_some());
        nearest.extend(
            found
                .take(SUSPECTS_MAX)
                .map(|(column, (at, character))| Suspect {
                    character,
                    offset: start + at,
                    line,
                    column,
                }),
        );
        // A parser notices a problem at its line or after it, so earlier lines come first.
        nearest.sort_by_key(|suspect| (suspect.line > target, suspect.line.abs_diff(target)));
        nearest.truncate(SUSPECTS_MAX);
        start += content.len();
    }
    nearest
}

/// `text` with every lookalike replaced, except the one at the offset `keep`.
fn plain_text(text: &str, keep: Option<usize>) -> String {
    let mut plain = String::with_capacity(text.len());
    for (offset, character) in text.char_indices() {
        match lookalike(character).filter(|_| keep != Some(offset)) {
            Some(lookalike) => plain.push_str(lookalike.plain),
            None => plain.push(character),
        }
    }
    plain
}
