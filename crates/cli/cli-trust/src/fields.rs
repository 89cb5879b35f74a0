//! The text forms of fields that several reports share.

use std::collections::BTreeMap;
use std::time::SystemTime;

use cli_base::output::age;
use mesh_identity::Role;

pub(crate) fn role_name(role: i32) -> &'static str {
    Role::from_api(role).map_or("unknown", Role::as_str)
}

pub(crate) fn labels(labels: &BTreeMap<String, String>) -> String {
    let pairs = labels.iter().map(|(key, value)| format!("{key}={value}"));
    pairs.collect::<Vec<_>>().join(",")
}

/// A Unix time relative to now: `in 59m` or `3h ago`.
pub(crate) fn relative_time(time: u64) -> String {
    let now = age::unix_seconds(SystemTime::now());
    if time > now {
        format!("in {}", age::since(Some(now), time))
    } else {
        format!("{} ago", age::since(Some(time), now))
    }
}
