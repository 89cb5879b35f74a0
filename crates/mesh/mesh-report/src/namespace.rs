//! The namespace of a name, as reports write it.

/// The namespace of `namespace/name` or `name`. A built-in name, which starts with `_`, has none.
pub fn namespace_of(name: &str) -> Option<&str> {
    let namespace = name.split_once('/').map_or("default", |it| it.0);
    (!name.starts_with('_')).then_some(namespace)
}
