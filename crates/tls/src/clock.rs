//! The wall clock, for certificate validity and log rate limits.

use std::time::{SystemTime, UNIX_EPOCH};

/// The current time, in seconds since the Unix epoch.
pub(crate) fn now() -> u64 {
    let since = SystemTime::now().duration_since(UNIX_EPOCH);
    since.map_or(0, |since| since.as_secs())
}
