//! What the sample knows about headers, cookies and query parameters without keeping their values:
//! which are present, and which of the config's conditions they met.

use std::hash::{BuildHasher as _, BuildHasherDefault, Hash};

use http_head::{HeaderList, Token};
use percent_encoding::percent_decode_str;
use proxy_config::resource::PartSpec;
use proxy_config::{Conditions, RequestView, ValueCondition};

use crate::by_address::PointerHasher;

/// With more names than this, a name that is not listed may still be present.
const NAMES_MAX: usize = 128;

/// Further results are unknown to a replay.
const RESULTS_MAX: usize = 32;

/// The schemes of `Authorization` whose presence is noted.
pub(crate) const SCHEMES: [&str; 2] = ["Bearer ", "Basic "];

/// Whether the value of the header with this lower-case name is kept.
pub(super) fn has_public_value(name: &str) -> bool {
    matches!(
        name,
        "access-control-request-headers"
            | "access-control-request-method"
            | "access-control-request-private-network"
            | "connection"
            | "content-type"
            | "origin"
            | "sec-fetch-mode"
            | "sec-fetch-site"
            | "upgrade"
            | "user-agent"
            | "x-forwarded-for"
            | "x-forwarded-proto"
    )
}

/// A part of a request, by name.
#[derive(Debug, Clone, Copy, Hash)]
pub(crate) enum Field<'a> {
    Header(&'a str),
    Query(&'a str),
    Cookie(&'a str),
    /// One of [`SCHEMES`].
    Scheme(&'a str),
}

/// Even names are only kept as 32-bit digests, because a bare token in a query looks like one.
#[derive(Debug, Clone)]
pub(crate) struct Redacted {
    names: Vec<u32>,
    results: Vec<TestResult>,
    /// The results of `match.parts`, by the digest of each condition.
    parts: Vec<(u32, bool)>,
    /// A redirect has replaced the URL.
    pub(crate) is_redirected: bool,
    /// A redirect has dropped the query.
    pub(crate) is_query_stripped: bool,
}

#[derive(Debug, Clone, PartialEq)]
struct TestResult {
    field: u32,
    condition: u32,
    is_exact: bool,
    is_met: bool,
}

impl Redacted {
    pub(super) fn new(headers: &HeaderList, query: &str) -> Self {
        let own = headers
            .distinct_names()
            .map(|name| Field::Header(name.as_str()));
        let schemes = SCHEMES.into_iter().filter(|scheme| {
            let word = scheme.trim_end().as_bytes();
            let value = headers.get(Token::Authorization);
            let start = value.and_then(|value| value.as_bytes().get(..word.len()));
            start.is_some_and(|start| start.eq_ignore_ascii_case(word))
        });
        let lines = headers.get_all(Token::Cookie);
        let cookies = lines.flat_map(|line| line.as_bytes().split(|byte| *byte == b';'));
        let cookies = cookies.filter_map(|cookie| {
            let name = &cookie[..memchr::memchr(b'=', cookie)?];
            str::from_utf8(name.trim_ascii()).ok().map(Field::Cookie)
        });
        let parameters = query.split('&').filter(|it| !it.is_empty()).map(|pair| {
            let name = pair.split('=').next().unwrap_or_default().replace('+', " ");
            digest(Field::Query(&percent_decode_str(&name).decode_utf8_lossy()))
        });
        let names = own.chain(schemes.map(Field::Scheme)).chain(cookies);
        Self {
            names: names
                .map(digest)
                .chain(parameters)
                .take(NAMES_MAX)
                .collect(),
            results: Vec::new(),
            parts: Vec::new(),
            is_redirected: false,
            is_query_stripped: false,
        }
    }

    /// Notes which conditions on values the real request meets.
    pub(crate) fn test(&mut self, conditions: &Conditions, request: &RequestView<'_>) {
        for header in &conditions.headers {
            self.note(Field::Header(&header.name), &header.value, || {
                header.matches(request.headers.value(&header.name).as_deref()) != header.invert
            });
        }
        for parameter in &conditions.query {
            let is_met = || parameter.matches(request.query);
            self.note(Field::Query(&parameter.name), &parameter.value, is_met);
        }
        for part in &conditions.parts {
            if self.parts.len() < RESULTS_MAX && self.meets_part(part).is_none() {
                self.parts.push((digest(part), part.matches(request)));
            }
        }
    }

    /// Whether the request meets a condition of `match.parts`, if that is known.
    pub(crate) fn meets_part(&self, part: &PartSpec) -> Option<bool> {
        if self.is_redirected && (part.name.starts_with([':', '?']) || part.name == "host") {
            return None;
        }
        let condition = digest(part);
        self.parts
            .iter()
            .find(|it| it.0 == condition)
            .map(|it| it.1)
    }

    fn note(&mut self, field: Field<'_>, condition: &ValueCondition, is_met: impl Fn() -> bool) {
        if self.results.len() < RESULTS_MAX && self.meets(field, condition).is_none() {
            self.results.push(TestResult {
                field: digest(field),
                condition: digest(condition),
                is_exact: matches!(condition, ValueCondition::Exact(_)),
                is_met: is_met(),
            });
        }
    }

    /// Whether the field is present, if that is known.
    pub(crate) fn has(&self, field: Field<'_>) -> Option<bool> {
        if self.is_query_stripped && matches!(field, Field::Query(_)) {
            return Some(false);
        }
        let is_listed = self.names.contains(&digest(field));
        (is_listed || self.names.len() < NAMES_MAX).then_some(is_listed)
    }

    /// Whether the field is present and meets the condition, if that is known.
    pub(crate) fn meets(&self, field: Field<'_>, condition: &ValueCondition) -> Option<bool> {
        let is_present = self.has(field)?;
        if !is_present || *condition == ValueCondition::Present {
            return Some(is_present);
        }
        let is_exact = matches!(condition, ValueCondition::Exact(_));
        let (field, condition) = (digest(field), digest(condition));
        let mut results = self.results.iter().filter(|it| it.field == field);
        results.find_map(|result| match result.condition == condition {
            true => Some(result.is_met),
            // A value that equals one text equals no other.
            false => (is_exact && result.is_exact && result.is_met).then_some(false),
        })
    }
}

fn digest(value: impl Hash) -> u32 {
    BuildHasherDefault::<PointerHasher>::default().hash_one(value) as u32
}
