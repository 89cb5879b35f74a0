//! The conditions of one Skein route or `authorize` rule, all of which must be met.

use serde_json::{Map, Value, json};

use super::path::{Overlap, Path};
use super::text::Test;
use crate::envoy::read::push_new;
use crate::value::unique;

/// One condition. A list matches if any of its values does.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) enum Condition {
    Path(Path),
    Methods(Vec<String>),
    Header(Header),
    Query(String, Test),
    ClientIps(Vec<String>),
    Identities(Vec<String>),
    Claim(String, Vec<String>),
}

/// A condition on a header. Only an inverted `Present` matches a request without the header.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct Header {
    pub(crate) name: String,
    pub(crate) test: Test,
    pub(crate) invert: bool,
}

/// Has at most one condition for each field that Skein allows only once.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub(crate) struct Conditions(pub(super) Vec<Condition>);

impl Header {
    pub(crate) fn new(name: &str, test: Test) -> Self {
        Self {
            name: name.to_ascii_lowercase(),
            test,
            invert: false,
        }
    }

    pub(crate) fn absent(name: &str) -> Self {
        Self::new(name, Test::Present).inverted()
    }

    pub(super) fn inverted(mut self) -> Self {
        self.invert = !self.invert;
        self
    }

    /// Conditions of which one is met exactly if this one is not.
    pub(super) fn complement(&self) -> Vec<Self> {
        let absent = (self.test != Test::Present).then(|| Self::absent(&self.name));
        [self.clone().inverted()]
            .into_iter()
            .chain(absent)
            .collect()
    }

    pub(crate) fn to_json(&self) -> Value {
        let mut json = test_json(&self.name, &self.test);
        if self.invert {
            json["invert"] = json!(true);
        }
        json
    }

    fn contradicts(&self, other: &Self) -> bool {
        let is_absent = |header: &Self| header.test == Test::Present && header.invert;
        self.name == other.name
            && match &self.test {
                _ if is_absent(self) || is_absent(other) => is_absent(self) != is_absent(other),
                Test::Exact(value) if !self.invert => other.test.matches(value) == other.invert,
                _ => false,
            }
    }
}

impl Condition {
    /// Widens this condition by `other`, if one list can hold both. Returns whether it can.
    pub(super) fn absorb(&mut self, other: &Self) -> bool {
        let (ours, theirs) = match (self, other) {
            (Self::Methods(ours), Self::Methods(theirs))
            | (Self::ClientIps(ours), Self::ClientIps(theirs))
            | (Self::Identities(ours), Self::Identities(theirs)) => (ours, theirs),
            (Self::Claim(name, ours), Self::Claim(other, theirs)) if name == other => {
                (ours, theirs)
            }
            _ => return false,
        };
        for value in theirs {
            push_new(ours, value.clone());
        }
        true
    }

    /// `None` if the two can be written side by side.
    fn and(&self, other: &Self) -> Option<Overlap<Self>> {
        Some(match (self, other) {
            _ if self == other => Overlap::Exactly(self.clone()),
            (Self::Path(a), Self::Path(b)) => match a.and(b) {
                Overlap::Exactly(path) => Overlap::Exactly(Self::Path(path)),
                Overlap::Empty => Overlap::Empty,
                Overlap::Inexpressible => Overlap::Inexpressible,
            },
            (Self::Methods(a), Self::Methods(b)) => {
                let both: Vec<_> = a.iter().filter(|it| b.contains(it)).cloned().collect();
                match both.is_empty() {
                    true => Overlap::Empty,
                    false => Overlap::Exactly(Self::Methods(both)),
                }
            }
            (Self::Header(a), Self::Header(b)) if a.contradicts(b) || b.contradicts(a) => {
                Overlap::Empty
            }
            (Self::ClientIps(_), Self::ClientIps(_))
            | (Self::Identities(_), Self::Identities(_)) => Overlap::Inexpressible,
            (Self::Claim(a, _), Self::Claim(b, _)) if a == b => Overlap::Inexpressible,
            _ => return None,
        })
    }

    fn covers(&self, other: &Self) -> bool {
        match (self, other) {
            (Self::Path(ours), Self::Path(theirs)) => ours.covers(theirs),
            (Self::Methods(ours), Self::Methods(theirs)) => {
                theirs.iter().all(|it| ours.contains(it))
            }
            _ => self == other,
        }
    }
}

impl Conditions {
    pub(crate) fn of(condition: Condition) -> Self {
        let is_needed = condition != Condition::Path(Path::Any);
        Self(is_needed.then_some(condition).into_iter().collect())
    }

    pub(crate) fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    pub(crate) fn path(&self) -> &Path {
        let path = self.0.iter().find_map(|condition| match condition {
            Condition::Path(path) => Some(path),
            _ => None,
        });
        path.unwrap_or(&Path::Any)
    }

    pub(crate) fn reads_header(&self, name: &str) -> bool {
        (self.0.iter()).any(|it| matches!(it, Condition::Header(header) if header.name == name))
    }

    /// Whether these certainly match every request that `other` matches.
    pub(crate) fn covers(&self, other: &Self) -> bool {
        (self.0.iter()).all(|ours| other.0.iter().any(|theirs| ours.covers(theirs)))
    }

    pub(crate) fn and(&self, other: &Self) -> Overlap<Self> {
        let mut both = self.0.clone();
        let mut is_exact = true;
        for added in &other.0 {
            let mut is_merged = false;
            for existing in &mut both {
                match existing.and(added) {
                    None => continue,
                    Some(Overlap::Empty) => return Overlap::Empty,
                    Some(Overlap::Inexpressible) => is_exact = false,
                    Some(Overlap::Exactly(merged)) => *existing = merged,
                }
                is_merged = true;
            }
            if !is_merged {
                both.push(added.clone());
            }
        }
        match is_exact {
            true => Overlap::Exactly(Self(both)),
            false => Overlap::Inexpressible,
        }
    }

    /// The fields of a `match` or a rule.
    pub(crate) fn to_json(&self) -> Value {
        let mut json = Value::Object(Map::new());
        for condition in &self.0 {
            match condition {
                Condition::Path(path) => {
                    if let Some((field, value)) = path.entry() {
                        json[field] = json!(value);
                    }
                }
                Condition::Methods(methods) => json["methods"] = json!(unique(methods)),
                Condition::ClientIps(ranges) => json["client_ips"] = json!(ranges),
                Condition::Identities(names) => json["identities"] = json!(names),
                Condition::Claim(name, values) => json["claims"][name] = json!(values),
                Condition::Header(header) => push(&mut json["headers"], header.to_json()),
                Condition::Query(name, test) => push(&mut json["query"], test_json(name, test)),
            }
        }
        json
    }
}

fn push(list: &mut Value, item: Value) {
    match list {
        Value::Array(items) => items.push(item),
        _ => *list = json!([item]),
    }
}

fn test_json(name: &str, test: &Test) -> Value {
    match test {
        Test::Present => json!({"name": name, "present": true}),
        Test::Exact(text) => json!({"name": name, "exact": text}),
        Test::Prefix(text) => json!({"name": name, "prefix": text}),
        Test::Suffix(text) => json!({"name": name, "suffix": text}),
        Test::Contains(text) => json!({"name": name, "contains": text}),
        Test::Regex(text) => json!({"name": name, "regex": text}),
    }
}
