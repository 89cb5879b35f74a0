//! Keeps tokens that Envoy's JWT filter overlooks from reaching the upstream unverified.
//!
//! That filter reads only the first value of a cookie or parameter, and finds a header's token only
//! behind the exact prefix. An upstream may read another value, or be less strict.

use proxy_config::filter::credentials::Source;
use serde_json::{Value, json};

use super::step::Step;
use crate::context::Refusal;
use crate::headers::lookalikes;
use crate::regex;

/// The steps that precede the JWT filter.
pub(super) fn steps(sources: &[Source]) -> Result<Vec<Step>, Refusal> {
    let (mut steps, mut removals) = (Vec::new(), Vec::new());
    for source in sources {
        let matchers = match source {
            Source::Header { name, prefix } => {
                let others = lookalikes(name.as_str())?.into_iter();
                removals.extend(others.map(|it| json!({"remove": it})));
                // Without a prefix, Envoy verifies all values as one.
                if prefix.trim().is_empty() {
                    continue;
                }
                irregular_header(name.as_str(), prefix, sources)
            }
            Source::Query(name) => repeated_parameter(name),
            Source::Cookie(name) => irregular_cookie(name),
        };
        // Of Envoy's filters, only this one responds with a chosen status.
        let abort = json!({"http_status": 401, "percentage": {"numerator": 100}});
        let fields = json!({"abort": abort, "headers": matchers});
        steps.push(Step::new("fault", "HTTPFault", fields));
    }
    if !removals.is_empty() {
        steps.push(Step::edit_headers(&removals));
    }
    Ok(steps)
}

/// The spellings of a prefix that Envoy accepts. Skein accepts any case.
pub(super) fn prefixes(prefix: &str) -> Vec<String> {
    let mut spellings = vec![prefix.to_owned(), prefix.to_ascii_lowercase()];
    spellings.dedup();
    spellings
}

/// Matches a header that has `prefix` in any case, unless it is one token behind an accepted one.
fn irregular_header(name: &str, prefix: &str, sources: &[Source]) -> Value {
    let accepted = sources.iter().flat_map(|source| match source {
        Source::Header { name: own, prefix } if own.as_str() == name => prefixes(prefix),
        _ => Vec::new(),
    });
    let accepted: Vec<_> = accepted.map(|it| regex::escape(&it)).collect();
    let regular = format!(r"({})[\w.=-]+", accepted.join("|"));
    json!([
        {"name": name, "string_match": {"contains": prefix.trim(), "ignore_case": true}},
        {"name": name, "string_match": regex::matcher(&regular), "invert_match": true},
    ])
}

fn repeated_parameter(name: &str) -> Value {
    let spellings = |character: char| {
        let literal = character.to_string();
        let escaped: Vec<_> = literal.bytes().map(|byte| format!("%{byte:02X}")).collect();
        format!("({}|(?i:{}))", regex::escape(&literal), escaped.concat())
    };
    let name: String = name.chars().map(spellings).collect();
    let pattern = format!(r"\C*[?&]{name}([=&]\C*)?&{name}([=&]\C*)?");
    json!([{"name": ":path", "string_match": regex::matcher(&pattern)}])
}

/// Matches a cookie that is repeated, or has white space before its `=`.
fn irregular_cookie(name: &str) -> Value {
    let name = regex::escape(name);
    let pattern = format!(r"(\C*[;,])?\s*{name}(\s+=|=\C*[;,]\s*{name}\s*=)\C*");
    json!([{"name": "cookie", "string_match": regex::matcher(&pattern)}])
}
