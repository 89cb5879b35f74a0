//! Compares two versions of one resource in their JSON form, in which `null` stands for absence.

use std::collections::BTreeSet;

use proxy_config::Kind;
use serde_json::Value;

use super::align;
use super::class::Class;
use super::schema::{Field, UNKNOWN};

/// How a field changed.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum Edit {
    /// It has another value. Either one may be the default.
    Changed,
    /// A resource, route, filter or block of fields is new.
    Added,
    /// One of those is gone.
    Removed,
    /// The items of a list have another order.
    Reordered,
}

/// A route's index in the old and in the new version.
pub(super) type RoutePositions = [Option<usize>; 2];

#[derive(PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct Difference {
    pub(super) route: RoutePositions,
    pub(super) path: String,
    pub(super) edit: Edit,
    pub(super) class: Class,
}

/// At least one difference between two versions that are known to differ.
pub(super) fn differences(kind: Kind, old: &Value, new: &Value) -> BTreeSet<Difference> {
    let mut walk = Walk::default();
    match kind.is_singleton() {
        // Its absence means that every field has its default.
        true => walk.fields(Field::root(kind), "", old, new),
        false => walk.value(Field::root(kind), "", old, new),
    }
    // The resource is invalid, or only the order of a map differs.
    if walk.found.is_empty() {
        walk.add("", Edit::Changed, UNKNOWN);
    }
    walk.found
}

#[derive(Default)]
struct Walk {
    /// The route that is being compared.
    route: RoutePositions,
    found: BTreeSet<Difference>,
}

impl Walk {
    fn add(&mut self, path: &str, edit: Edit, class: Class) {
        self.found.insert(Difference {
            route: self.route,
            path: path.to_owned(),
            edit,
            class,
        });
    }

    fn value(&mut self, field: Field, path: &str, old: &Value, new: &Value) {
        match (old, new) {
            _ if old == new => {}
            _ if field.type_name.is_none() => self.add(path, Edit::Changed, field.class),
            (Value::Object(_), Value::Object(_)) => self.fields(field, path, old, new),
            (Value::Null, Value::Object(_)) => {
                self.add(path, Edit::Added, field.greatest_class(new));
            }
            (Value::Object(_), Value::Null) => self.add(path, Edit::Removed, field.class),
            (Value::Array(old), Value::Array(new)) => self.list(field, path, old, new),
            // An empty list may mean something else than none, as in `allow: []`.
            (Value::Null, Value::Array(new)) if !new.is_empty() => self.list(field, path, &[], new),
            (Value::Array(old), Value::Null) if !old.is_empty() => self.list(field, path, old, &[]),
            _ => {
                let class = field.greatest_class(old).max(field.greatest_class(new));
                self.add(path, Edit::Changed, class);
            }
        }
    }

    fn fields(&mut self, parent: Field, path: &str, old: &Value, new: &Value) {
        let objects = [old, new].into_iter().filter_map(Value::as_object);
        let dot = if path.is_empty() { "" } else { "." };
        for name in BTreeSet::from_iter(objects.flat_map(|it| it.keys())) {
            let path = format!("{path}{dot}{name}");
            self.value(parent.child(name), &path, &old[name], &new[name]);
        }
    }

    fn list(&mut self, field: Field, path: &str, old: &[Value], new: &[Value]) {
        let pairs = align::pairs(old, new);
        if !pairs.iter().filter_map(|it| it[1].and(it[0])).is_sorted() {
            self.add(path, Edit::Reordered, field.class);
        }
        let absent = Value::Null;
        for [from, to] in pairs {
            let was = from.map_or(&absent, |index| &old[index]);
            let is = to.map_or(&absent, |index| &new[index]);
            let indexed = || format!("{path}[{}]", to.or(from).unwrap_or_default());
            match field.type_name {
                _ if was == is => {}
                Some("RouteSpec" | "TlsRouteSpec") => {
                    self.route = [from, to];
                    self.value(field, &indexed(), was, is);
                    self.route = [None, None];
                }
                // The field that names a filter's type stands for the filter.
                Some("FilterSpec") => {
                    let [mut was, mut is] = [was.clone(), is.clone()];
                    if let (Value::Object(it), Value::Null) | (Value::Null, Value::Object(it)) =
                        (&mut was, &mut is)
                    {
                        it.remove("name");
                    }
                    self.fields(field, &indexed(), &was, &is);
                }
                // Without an index, any number of endpoints or rules make one difference.
                _ if from.and(to).is_some() => self.value(field, path, was, is),
                _ => self.add(path, Edit::Changed, field.greatest_class(is)),
            }
        }
    }
}
