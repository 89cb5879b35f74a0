//! Keeps a rewrite by regular expression from creating a `..` segment.
//!
//! `/dl-(.*)` to `/static/\1` turns `/dl-../secret` into `/static/../secret`. Skein checks the
//! result of a rewrite and Envoy cannot, so it must reject the paths that might lead there.

use proxy_config::compiled::{PathChange, Route};
use serde_json::{Value, json};

use crate::context::{Context, Place, Refusal};
use crate::regex;

/// Stands for a part of the request's path in a substitution, which is printable.
const PART: &str = "\0";

/// Fails if the substitution's own dots could form a dot segment.
pub(super) fn check(change: &PathChange) -> Result<(), Refusal> {
    let PathChange::Regex(change) = change else {
        return Ok(());
    };
    let result = outline(change.pattern(), &change.replacement());
    let mut texts = result.split(PART).flat_map(|text| text.split('/'));
    if texts.any(|text| matches!(text, "." | "..")) {
        let reason = "the dots in the substitution could become a `..` segment, which Envoy would \
                      forward";
        return Err(Refusal::new("rewrite", reason));
    }
    Ok(())
}

/// A `HeaderMatcher` for the paths in which the route's rewrite could create a `..` segment.
pub(crate) fn risky_paths(route: &Route, at: &Place, cx: &mut Context<'_>) -> Option<Value> {
    let PathChange::Regex(change) = &route.rewrite.path else {
        return None;
    };
    let result = outline(change.pattern(), &change.replacement());
    let mut pattern = r"[^?]*\.\.\C*";
    if result.contains(&PART.repeat(2)) {
        let reason = "it can join parts of the path to a `..` segment, which Envoy would forward \
                      (anchor the expression, and put text between groups)";
        let effect = "Envoy responds 400 to paths with more than one dot";
        cx.report(at.refusal(&Refusal::new("rewrite", reason), effect));
        pattern = r"[^?]*\.[^?]*\.\C*";
    }
    Some(json!({"name": ":path", "string_match": regex::matcher(pattern)}))
}

/// The result of a substitution, with [`PART`] for each group and for what lies around the match.
fn outline(pattern: &str, replacement: &str) -> String {
    let has_one_branch = !has_top_level_alternation(pattern);
    // In a group, the end could belong to one of several branches.
    let end = match pattern.contains('|') {
        true => pattern,
        false => pattern.trim_end_matches(')'),
    };
    let mut ends = ["$", ".*", ".+"]
        .iter()
        .filter_map(|it| end.strip_suffix(it));
    let reaches_end = has_one_branch && ends.any(|before| !before.ends_with('\\'));
    let reaches_start = has_one_branch && pattern.starts_with('^');
    let mut texts = replacement.split('\\');
    let mut result = if reaches_start { "" } else { PART }.to_owned();
    result.extend(texts.next());
    for after_backslash in texts {
        result.extend([PART, after_backslash.get(1..).unwrap_or_default()]);
    }
    result.extend((!reaches_end).then_some(PART));
    result
}

fn has_top_level_alternation(pattern: &str) -> bool {
    let parsed = regex_syntax::ast::parse::Parser::new().parse(pattern);
    matches!(parsed, Ok(regex_syntax::ast::Ast::Alternation(_)) | Err(_))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_outline_shows_where_parts_of_the_path_meet() {
        for (pattern, replacement, expected) in [
            ("/dl-(.*)", r"/static/\1", "#/static/#"),
            ("^/api", "", "#"),
            ("x", "", "##"),
            ("^/(a|b)-(.+)$", r"/\1\2", "/##"),
            (r"^/(a)\.*", r"/\1", "/##"),
            ("^a|b$", "-", "#-#"),
        ] {
            assert_eq!(outline(pattern, replacement).replace(PART, "#"), expected);
        }
    }
}
