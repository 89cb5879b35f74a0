//! How converters read the input, and account for each of its fields.
//!
//! Reading a scalar counts as carrying it over. Every other field needs [`Field::same`] or
//! [`Field::dropped`], or it is reported as unrecognised. Values are read as leniently as Envoy and
//! Kubernetes read them.

use std::fmt;
use std::time::Duration;

use proxy_syntax::Location;

use crate::finding::Impact;
use crate::source::{Content, Progress, Slot, Source, Step};
use crate::value::parse_duration;

/// A value in an input file.
#[derive(Clone, Copy)]
pub(crate) struct Field<'a> {
    source: &'a Source,
    id: usize,
}

impl<'a> Field<'a> {
    /// The documents of all inputs, in order.
    pub(crate) fn documents(source: &'a Source) -> Vec<Self> {
        let ids = source.documents.iter();
        ids.map(|&id| Self { source, id }).collect()
    }

    fn slot(self) -> &'a Slot {
        &self.source.slots[self.id]
    }

    /// The parts of a list or map, without nulls.
    fn parts(self) -> impl Iterator<Item = Self> {
        let ids: &[usize] = match &self.slot().content {
            Content::List(ids) | Content::Map(ids) => ids,
            Content::Null | Content::Scalar(_) => &[],
        };
        let parts = ids.iter().map(move |&id| Self { id, ..self });
        parts.filter(|part| !matches!(part.slot().content, Content::Null))
    }

    fn entered(self) -> Self {
        self.source.advance(self.id, Progress::Entered);
        self
    }

    /// The file and line.
    pub(crate) fn location(self) -> &'a Location {
        &self.slot().location
    }

    /// The path in the document, such as `spec.http[0]`.
    pub(crate) fn path(self) -> String {
        self.source.path(self.id)
    }

    /// The key of this value in its map, as written.
    pub(crate) fn key(self) -> Option<&'a str> {
        match &self.slot().step {
            Step::Key(key) => Some(key),
            Step::Document | Step::Index(_) => None,
        }
    }

    /// Whether this is the field `name` of its map.
    pub(crate) fn is_named(self, name: &str) -> bool {
        self.key().is_some_and(|key| is_spelling_of(key, name))
    }

    pub(crate) fn parent(self) -> Option<Self> {
        self.slot().parent.map(|id| Self { id, ..self })
    }

    /// The fields in this one that would now be reported as unrecognised.
    pub(crate) fn unread(self) -> impl Iterator<Item = Self> {
        let ids = self.source.unread(self.id).into_iter();
        ids.map(move |id| Self { id, ..self })
    }

    pub(crate) fn is_map(self) -> bool {
        matches!(self.slot().content, Content::Map(_))
    }

    pub(crate) fn is_list(self) -> bool {
        matches!(self.slot().content, Content::List(_))
    }

    /// Like [`get`](Self::get), but leaves no trace.
    pub(crate) fn peek(self, name: &str) -> Option<Self> {
        self.parts().find(|part| part.is_named(name))
    }

    /// The parts of a list or map, which do not count as read.
    pub(crate) fn peek_parts(self) -> Vec<Self> {
        self.parts().collect()
    }

    /// The text of a scalar, which does not count as read.
    pub(crate) fn peek_text(self) -> Option<&'a str> {
        match &self.slot().content {
            Content::Scalar(text) => Some(text),
            _ => None,
        }
    }

    /// The field `name` of a map, in `snake_case` or `camelCase`. A null is absent.
    pub(crate) fn get(self, name: &str) -> Option<Self> {
        self.entered().peek(name).map(Self::entered)
    }

    /// The field at a dotted path.
    pub(crate) fn at(self, path: &str) -> Option<Self> {
        path.split('.').try_fold(self, Self::get)
    }

    /// The items of a list. Any other value is a list of one.
    pub(crate) fn items(self) -> Vec<Self> {
        match self.entered().is_list() {
            true => self.parts().map(Self::entered).collect(),
            false => vec![self],
        }
    }

    /// The items of the list at a dotted path; none if it is absent.
    pub(crate) fn list(self, path: &str) -> Vec<Self> {
        self.at(path).map(Self::items).unwrap_or_default()
    }

    /// The keys and values of a map whose keys the user chooses.
    pub(crate) fn entries(self) -> Vec<(&'a str, Self)> {
        let entry = |part: Self| Some((part.key()?, part.entered()));
        self.entered().parts().filter_map(entry).collect()
    }

    /// Reads a scalar, which may be in protobuf's wrapper `{ value: … }`.
    fn read<T>(self, expected: &str, parse: impl FnOnce(&'a str) -> Option<T>) -> Option<T> {
        let wrapped = self.peek("value").filter(|_| self.parts().count() == 1);
        let value = wrapped.unwrap_or(self).peek_text().and_then(parse);
        match value {
            Some(_) => self.same(),
            None if self
                .peek_text()
                .is_some_and(|it| it.starts_with('$') || it.contains("{{")) =>
            {
                self.invalid(
                    "this is a template placeholder",
                    "render the template first",
                )
            }
            None => self.invalid(&format!("this is not {expected}"), "correct the value"),
        }
        value
    }

    pub(crate) fn text(self) -> Option<&'a str> {
        self.read("a string", Some)
    }

    /// An enum's value, in upper case.
    pub(crate) fn keyword(self) -> Option<String> {
        self.text().map(str::to_ascii_uppercase)
    }

    pub(crate) fn number(self) -> Option<u64> {
        self.read("a whole number", |text| match text.strip_prefix("0x") {
            Some(digits) => u64::from_str_radix(digits, 16).ok(),
            None => text.strip_suffix(".0").unwrap_or(text).parse().ok(),
        })
    }

    /// A number. Protobuf writes the percentage zero as `{}`.
    pub(crate) fn float(self) -> Option<f64> {
        if self.is_map() && self.parts().next().is_none() {
            self.same();
            return Some(0.0);
        }
        self.read("a number", |text| {
            text.parse().ok().filter(|it: &f64| it.is_finite())
        })
    }

    pub(crate) fn flag(self) -> Option<bool> {
        self.read("true or false", |text| match &*text.to_ascii_lowercase() {
            "true" | "yes" | "on" | "y" => Some(true),
            "false" | "no" | "off" | "n" => Some(false),
            _ => None,
        })
    }

    /// A duration such as `0.25s`, `1m30s` or `{ seconds: 5, nanos: 0 }`.
    pub(crate) fn duration(self) -> Option<Duration> {
        if !self.is_map() {
            return self.read("a duration, such as 5s", parse_duration);
        }
        let part = |name| self.get(name).map_or(Some(0), Self::number);
        Duration::from_secs(part("seconds")?).checked_add(Duration::from_nanos(part("nanos")?))
    }

    /// Skein already does what this field, and everything in it, asks for.
    pub(crate) fn same(self) {
        self.source.advance(self.id, Progress::Done);
    }

    /// Accounts for the fields at these dotted paths, which may lead through lists. It is for
    /// settings that are read only when needed: unlike [`same`](Self::same), it hides no typo.
    pub(crate) fn known(self, paths: &[&str]) {
        for path in paths {
            let mut fields = vec![self];
            for step in path.split('.') {
                fields = fields.iter().flat_map(|it| it.list(step)).collect();
            }
            fields.into_iter().for_each(Self::same);
        }
    }

    /// This field, and everything in it, is not carried over.
    pub(crate) fn dropped(self, impact: Impact, consequence: &str) {
        self.same();
        self.differs(impact, consequence);
    }

    /// Drops those of the listed fields that this map has. A name may be a dotted path.
    pub(crate) fn drop_all(self, fields: &[(&str, Impact, &str)]) {
        for (path, impact, consequence) in fields {
            if let Some(field) = self.at(path) {
                field.dropped(*impact, consequence);
            }
        }
    }

    /// This field is carried over with a difference. Its parts must still be accounted for.
    pub(crate) fn differs(self, impact: Impact, consequence: &str) {
        self.source.report(self.id, impact, consequence);
    }

    /// The input is wrong, so nothing is converted.
    pub(crate) fn invalid(self, problem: &str, remedy: &str) {
        self.same();
        self.source.reject(self.id, problem, remedy);
    }
}

impl fmt::Debug for Field<'_> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{} ({})", self.path(), self.location())
    }
}

/// Whether two names differ only in case and underscores, as `port_value` and `portValue` do.
fn is_spelling_of(key: &str, name: &str) -> bool {
    fn letters(text: &str) -> impl Iterator<Item = u8> {
        let bytes = text.bytes().filter(|byte| *byte != b'_');
        bytes.map(|byte| byte.to_ascii_lowercase())
    }
    letters(key).eq(letters(name))
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The findings that remain after `read` has seen the document.
    fn findings(text: &str, read: impl FnOnce(Field<'_>)) -> Vec<String> {
        let source = Source::parse(&[("a.yaml", text)]).unwrap();
        read(Field::documents(&source)[0]);
        let findings = source.finish().unwrap();
        let line = |it: crate::Finding| format!("{} {}", it.location.line, it.path);
        findings.into_iter().map(line).collect()
    }

    #[test]
    fn each_unread_field_is_reported_once_at_its_outermost_place() {
        let text = "a:\n  b: 1\n  c: 2\nd: { e: 1, f: 2 }\ng: {}\nh: []\ni: null\nj: 1\nk: [1, 2]";
        let found = findings(text, |document| {
            assert_eq!(document.at("a.b").unwrap().number(), Some(1));
            assert!(document.peek("d").is_some());
            assert!(document.get("j").is_some());
            assert_eq!(document.list("k")[0].number(), Some(1));
        });
        assert_eq!(found, ["3 a.c", "4 d", "5 g", "8 j", "9 k[1]"]);
    }

    #[test]
    fn a_dropped_field_covers_its_parts_and_a_differing_one_does_not() {
        let found = findings("a: { b: 1 }\nc: { d: 1 }", |document| {
            document.drop_all(&[("a", Impact::Behavior, "x"), ("z", Impact::Routing, "y")]);
            document.get("c").unwrap().differs(Impact::Behavior, "x");
        });
        assert_eq!(found, ["1 a", "2 c", "2 c.d"]);
    }

    #[test]
    fn values_are_read_as_envoy_reads_them() {
        let text = "portValue: '80'\nlimit: { value: 3 }\none: x\nwait: { seconds: 1, nanos: 5 }";
        let found = findings(text, |document| {
            assert_eq!(document.get("port_value").unwrap().number(), Some(80));
            assert_eq!(document.get("limit").unwrap().number(), Some(3));
            assert_eq!(document.list("one")[0].keyword().unwrap(), "X");
            let wait = document.get("wait").unwrap().duration();
            assert_eq!(wait, Some(Duration::new(1, 5)));
        });
        assert!(found.is_empty(), "{found:?}");
    }

    #[test]
    fn a_value_of_the_wrong_type_is_an_error_that_does_not_quote_it() {
        let source = Source::parse(&[("a.yaml", "\nport: hunter2")]).unwrap();
        let port = Field::documents(&source)[0].get("port").unwrap();
        assert_eq!(port.number(), None);
        assert_eq!(
            source.finish().unwrap_err()[0].to_string(),
            "port: this is not a whole number; correct the value (a.yaml:2:1)"
        );
    }
}
