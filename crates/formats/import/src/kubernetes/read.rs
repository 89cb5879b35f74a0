//! Shorthands for reading optional fields by path, and for writing maps without empty entries.

use std::collections::BTreeMap;

use serde_json::Value;

use crate::field::Field;
use crate::finding::Impact;
use crate::value;

pub(crate) type Labels = BTreeMap<String, String>;
pub(crate) type Map = serde_json::Map<String, Value>;

/// A string. Kubernetes treats an empty one as absent.
pub(crate) fn text<'a>(field: Field<'a>, path: &str) -> Option<&'a str> {
    field.at(path)?.text().filter(|text| !text.is_empty())
}

pub(crate) fn texts<'a>(field: Field<'a>, path: &str) -> Vec<&'a str> {
    let items = field.list(path).into_iter();
    items.filter_map(Field::text).collect()
}

pub(crate) fn keyword(field: Field<'_>, path: &str) -> Option<String> {
    field.at(path)?.keyword()
}

pub(crate) fn number(field: Field<'_>, path: &str) -> Option<u64> {
    field.at(path)?.number()
}

pub(crate) fn flag(field: Field<'_>, path: &str) -> bool {
    field.at(path).and_then(Field::flag) == Some(true)
}

/// A duration in Skein's spelling.
pub(crate) fn time(field: Field<'_>, path: &str) -> Option<String> {
    field.at(path)?.duration().map(value::duration)
}

/// Like [`time`], for the fields in which zero means unset.
pub(crate) fn nonzero_time(field: Field<'_>, path: &str) -> Option<String> {
    let duration = field.at(path)?.duration()?;
    (!duration.is_zero()).then(|| value::duration(duration))
}

/// A port. Zero means unset.
pub(crate) fn port(field: Field<'_>, path: &str) -> Option<u16> {
    let field = field.at(path)?;
    let port = u16::try_from(field.number()?).ok();
    if port.is_none() {
        field.invalid("this is not a port", "use 1 to 65535");
    }
    port.filter(|port| *port > 0)
}

pub(crate) fn labels(field: Field<'_>, path: &str) -> Labels {
    let entries = field.at(path).map(Field::entries).unwrap_or_default();
    let label = |(name, value): (&str, Field<'_>)| Some((name.into(), value.text()?.into()));
    entries.into_iter().filter_map(label).collect()
}

/// Whether `labels` has all the labels of `selector`.
pub(crate) fn selects(selector: &Labels, labels: &Labels) -> bool {
    let mut wanted = selector.iter();
    wanted.all(|(name, value)| labels.get(name) == Some(value))
}

/// Passes `value` on, and rejects the input if the required field `name` did not yield one.
pub(crate) fn required<T>(field: Field<'_>, name: &str, value: Option<T>) -> Option<T> {
    if value.is_none() {
        field.invalid(&format!("`{name}` is missing"), "add it");
    }
    value
}

/// The entries of a JSON object that are not null, `false` or empty.
pub(crate) fn compact(value: Value) -> Map {
    match value::without_defaults(value) {
        Value::Object(map) => map,
        _ => Map::new(),
    }
}

/// The entries of a map other than the `known` ones, which are named in `snake_case`.
pub(crate) fn unknown_fields<'a>(parent: Field<'a>, known: &[&str]) -> Vec<Field<'a>> {
    if !parent.is_map() {
        parent.invalid("this is not a map", "correct the value");
    }
    let known: Vec<_> = known
        .iter()
        .filter_map(|name| parent.peek(name)?.key())
        .collect();
    let entries = parent.entries().into_iter();
    entries
        .filter(|(key, _)| !known.contains(key))
        .map(|(_, field)| field)
        .collect()
}

/// Whether a match has only `known` conditions. Ignoring another one would widen it, so that is
/// reported with `consequence`.
pub(crate) fn has_only(matches: Field<'_>, known: &[&str], consequence: &str) -> bool {
    let unknown = unknown_fields(matches, known);
    for field in &unknown {
        field.dropped(
            Impact::Routing,
            &format!("this is not a known condition, so {consequence}"),
        );
        matches.same();
    }
    unknown.is_empty()
}
