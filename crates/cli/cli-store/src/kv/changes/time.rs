//! The times that `kv history` prints, and the targets that `kv restore --to` reads.

use std::time::{SystemTime, UNIX_EPOCH};

use chrono::{DateTime, SecondsFormat};
use cli_base::client::options::duration;
use store_api::keyspb::plan_restore_request::Target;

/// `None` for an unknown time. With its milliseconds, a change's time selects the state after it.
pub(super) fn rfc3339(time_ms: u64) -> Option<String> {
    let time_ms = i64::try_from(time_ms).ok().filter(|it| *it > 0)?;
    Some(DateTime::from_timestamp_millis(time_ms)?.to_rfc3339_opts(SecondsFormat::Millis, true))
}

/// The value of `--to` that selects `target` at any later time too.
pub(super) fn format_target(target: Target) -> String {
    match target {
        Target::Revision(revision) => revision.to_string(),
        Target::TimeMs(time_ms) => rfc3339(time_ms).unwrap_or_default(),
    }
}

pub(super) fn parse_target(text: &str) -> Result<Target, &'static str> {
    target_at(text, SystemTime::now()).ok_or(
        "expected a revision such as 4711, a time with its zone such as 2026-03-01T14:05:09Z, or \
         a duration ago such as 10m",
    )
}

fn target_at(text: &str, now: SystemTime) -> Option<Target> {
    if let Ok(revision) = text.parse::<i64>() {
        return (revision > 0).then_some(Target::Revision(revision));
    }
    let time = match DateTime::parse_from_rfc3339(text) {
        Ok(time) => SystemTime::from(time),
        Err(_) => now.checked_sub(duration(text.trim_end_matches(" ago")).ok()?)?,
    };
    let time_ms = time.duration_since(UNIX_EPOCH).ok()?.as_millis();
    u64::try_from(time_ms).ok().map(Target::TimeMs)
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use super::*;

    #[test]
    fn a_target_is_a_revision_a_time_or_a_duration_ago() {
        let target = |text: &str| target_at(text, UNIX_EPOCH + Duration::from_secs(100));
        assert_eq!(target("4711"), Some(Target::Revision(4711)));
        for text in ["1m", "1m ago", "1970-01-01T02:00:40+02:00"] {
            assert_eq!(target(text), Some(Target::TimeMs(40_000)), "{text}");
        }
        let printed = format_target(Target::TimeMs(40_123));
        assert_eq!(target(&printed), Some(Target::TimeMs(40_123)));
        for text in ["", "0", "-1", "1h", "14:05", "2026-03-01 14:05:09"] {
            assert_eq!(target(text), None, "{text}");
        }
    }
}
