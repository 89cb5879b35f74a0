//! `match.parts`: lists of expressions for one part of a request, read as nginx's variables are.

use std::borrow::Cow;
use std::fmt;

use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

use super::RequestView;
use crate::validation::Validator;
use crate::value::http::HeaderName;
use crate::value::is_default;
use crate::value::pattern::Pattern;

/// A condition on one part of the request: exactly one of `regexes` and `repeated`.
#[derive(Debug, Clone, PartialEq, Eq, Hash, Serialize, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
pub struct PartSpec {
    /// A header's name in lower case, `:method`, `:target` (path and query) or `:query`, all as they
    /// were received. `?name` is the first `name=` of the query, in any case and not decoded. `:path`
    /// is the normalized path, and `:host` the host in lower case, without a port or a final dot.
    pub name: String,
    /// The whole value must match one of these (RE2 syntax). A missing value counts as empty.
    ///
    /// Default: none.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub regexes: Vec<Pattern>,
    /// `true`: the header must have been sent more than once.
    ///
    /// Default: `false`.
    #[serde(default, skip_serializing_if = "is_default")]
    pub repeated: bool,
}

impl PartSpec {
    pub(crate) fn validate(&self, at: Validator<'_>) {
        let name = self.name.as_str();
        let is_header = name
            .parse::<HeaderName>()
            .is_ok_and(|it| it.as_str() == name);
        let is_known = is_header
            || matches!(name, ":method" | ":target" | ":query" | ":path" | ":host")
            || (name.starts_with('?') && name.len() > 1);
        at.field("name").reject_if(
            !is_known,
            "this is not a part of a request; write a header's name in lower case, `?parameter`, \
             `:method`, `:target`, `:query`, `:path` or `:host`",
        );
        at.reject_if(
            self.regexes.is_empty() != self.repeated || (self.repeated && !is_header),
            "the condition needs exactly one matcher; set `regexes`, or `repeated: true` for a header",
        );
    }

    /// Whether the request meets the condition.
    #[inline(never)]
    pub fn matches(&self, request: &RequestView<'_>) -> bool {
        if self.repeated {
            return request.headers.received(&self.name).len() > 1;
        }
        let value = self.value(request);
        self.regexes.iter().any(|it| it.matches(&value))
    }

    fn value<'a>(&self, request: &RequestView<'a>) -> Cow<'a, str> {
        if let Some(name) = self.name.strip_prefix('?') {
            let mut pairs = request.query.split('&').filter_map(|it| it.split_once('='));
            let pair = pairs.find(|it| it.0.eq_ignore_ascii_case(name));
            return pair.map_or("", |it| it.1).into();
        }
        match self.name.as_str() {
            ":method" => request.method.into(),
            ":path" => request.path.into(),
            ":query" => request.query.into(),
            ":target" => match request.headers.target() {
                Some(target) => origin_form(target),
                None if request.query.is_empty() => request.path.into(),
                None => format!("{}?{}", request.path, request.query).into(),
            },
            ":host" => {
                let host = request.headers.value("host").unwrap_or_default();
                let split = host.rsplit_once(':').filter(|it| !it.1.ends_with(']'));
                let name = split.map_or(&*host, |it| it.0);
                name.strip_suffix('.')
                    .unwrap_or(name)
                    .to_ascii_lowercase()
                    .into()
            }
            name => match (name, request.headers.received(name)) {
                // HTTP/2 and HTTP/3 send `:authority` instead.
                ("host", all) if all.is_empty() => request.headers.value(name).unwrap_or_default(),
                ("cookie", all) => all.join("; ").into(),
                (_, all) => all.join(", ").into(),
            },
        }
    }
}

/// Removes the scheme and authority of an absolute target (RFC 9112, 3.2.2).
pub(crate) fn origin_form(target: &str) -> Cow<'_, str> {
    match target.split_once("://") {
        Some((_, rest)) if !target.starts_with('/') => {
            let rest = rest.trim_start_matches(|c| c != '/' && c != '?');
            format!("/{}", rest.strip_prefix('/').unwrap_or(rest)).into()
        }
        _ => target.into(),
    }
}

/// The alternate form lists every expression.
impl fmt::Display for PartSpec {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "part {}", self.name)?;
        match self.regexes.as_slice() {
            [] => f.write_str(" repeated"),
            [only] => write!(f, " regex {only}"),
            all if f.alternate() => all.iter().try_for_each(|it| write!(f, " regex {it}")),
            [first, rest @ ..] => write!(f, " regex {first} or {} more", rest.len()),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::matching::headers::TextHeaders;

    #[test]
    fn parts_are_read_as_they_were_received() {
        let headers = TextHeaders::from_iter([("A", "1"), ("a", "2")])
            .with_implicit_headers("A.test.:80", "http", false)
            .with_target("http://a.test//%61?b&B=%41&b=2");
        let request = RequestView {
            host: "A.test.:80",
            path: "/a",
            query: "b&B=%41&b=2",
            method: "GET",
            headers: &headers,
            client: None,
        };
        for (name, value) in [
            (":target", "//%61?b&B=%41&b=2"),
            (":host", "a.test"),
            ("host", "A.test.:80"),
            ("?b", "%41"),
            ("a", "1, 2"),
            ("x-forwarded-proto", ""),
        ] {
            let part = PartSpec {
                name: name.to_owned(),
                regexes: Vec::new(),
                repeated: true,
            };
            assert_eq!(part.value(&request), value);
            assert_eq!(part.matches(&request), name == "a");
        }
    }
}
