//! Shorthands for reading Envoy's messages and for writing short output.

use std::str::FromStr;
use std::time::Duration;

use serde_json::Value;

use crate::field::Field;
use crate::finding::Impact;
use crate::value;

/// Reads the scalar fields of a message.
pub(super) trait Read<'a>: Copy {
    fn text_of(self, name: &str) -> Option<&'a str>;
    fn keyword_of(self, name: &str) -> Option<String>;
    fn number_of(self, name: &str) -> Option<u64>;
    fn flag_of(self, name: &str) -> Option<bool>;
    /// A duration, in Skein's spelling.
    fn time_of(self, name: &str) -> Option<String>;
    /// A duration for which zero means that it is not set.
    fn nonzero_time_of(self, name: &str) -> Option<String>;
    /// A timeout that Skein cannot disable, so that zero becomes the longest duration.
    fn timeout_of(self, name: &str) -> Option<String>;
    /// Whether the field is present. This does not count as reading it.
    fn has(self, name: &str) -> bool;
    /// Accepts fields that describe what Skein does anyway, or that have no effect.
    fn same_all(self, names: &[&str]);
    /// Reports fields that share one consequence.
    fn drop_each(self, names: &[&str], impact: Impact, consequence: &str);
    /// Like `drop_each`. Returns whether any of the fields is present.
    fn lacks_support(self, names: &[&str], impact: Impact, consequence: &str) -> bool;
    /// Reports a flag only if it has the value `when`.
    fn drop_flag(self, name: &str, when: bool, impact: Impact, consequence: &str);
}

impl<'a> Read<'a> for Field<'a> {
    fn text_of(self, name: &str) -> Option<&'a str> {
        self.get(name)?.text()
    }

    fn keyword_of(self, name: &str) -> Option<String> {
        self.get(name)?.keyword()
    }

    fn number_of(self, name: &str) -> Option<u64> {
        self.get(name)?.number()
    }

    fn flag_of(self, name: &str) -> Option<bool> {
        self.get(name)?.flag()
    }

    fn time_of(self, name: &str) -> Option<String> {
        Some(value::duration(self.get(name)?.duration()?))
    }

    fn nonzero_time_of(self, name: &str) -> Option<String> {
        let time = self.get(name)?.duration()?;
        (!time.is_zero()).then(|| value::duration(time))
    }

    fn timeout_of(self, name: &str) -> Option<String> {
        self.get(name)?;
        let time = self.nonzero_time_of(name);
        time.or_else(|| Some(value::duration(Duration::MAX)))
    }

    fn has(self, name: &str) -> bool {
        self.peek(name).is_some()
    }

    fn same_all(self, names: &[&str]) {
        for field in names.iter().filter_map(|name| self.get(name)) {
            field.same();
        }
    }

    fn drop_each(self, names: &[&str], impact: Impact, consequence: &str) {
        for field in names.iter().filter_map(|name| self.get(name)) {
            field.dropped(impact, consequence);
        }
    }

    fn lacks_support(self, names: &[&str], impact: Impact, consequence: &str) -> bool {
        self.drop_each(names, impact, consequence);
        names.iter().any(|name| self.has(name))
    }

    fn drop_flag(self, name: &str, when: bool, impact: Impact, consequence: &str) {
        if self.flag_of(name) == Some(when) {
            self.drop_each(&[name], impact, consequence);
        }
    }
}

/// A setting that could not be converted and has been reported. What depends on it fails closed.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) struct Lost;

/// Reports `field` and returns the error for it.
pub(super) fn lost(field: Field<'_>, impact: Impact, consequence: &str) -> Lost {
    field.dropped(impact, consequence);
    Lost
}

/// Removes the entries of a map that are null or empty. Returns null if none remains.
pub(super) fn compact(mut map: Value) -> Value {
    if let Value::Object(entries) = &mut map {
        entries.retain(|_, value| !is_empty(value));
    }
    if is_empty(&map) { Value::Null } else { map }
}

fn is_empty(value: &Value) -> bool {
    match value {
        Value::Null => true,
        Value::Array(items) => items.is_empty(),
        Value::Object(entries) => entries.is_empty(),
        _ => false,
    }
}

/// Appends the entries of the map `more` that are not null to `map`.
pub(super) fn extend(map: &mut Value, more: Value) {
    if let (Value::Object(map), Value::Object(more)) = (map, more) {
        map.extend(more.into_iter().filter(|(_, value)| !value.is_null()));
    }
}

/// Appends `item` unless the list has it.
pub(super) fn push_new<T: PartialEq>(list: &mut Vec<T>, item: T) {
    if !list.contains(&item) {
        list.push(item);
    }
}

/// An `envoy.type.v3.Percent`, rounded to a whole number.
pub(super) fn whole_percent(field: Field<'_>) -> Option<u64> {
    Some(field.float()?.clamp(0.0, 100.0).round() as u64)
}

/// Whether `text` is a valid `T`.
pub(super) fn parses<T: FromStr>(text: &str) -> bool {
    text.parse::<T>().is_ok()
}
