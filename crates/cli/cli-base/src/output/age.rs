//! Times for people: relative ones, such as `3s` or `5h`, and dates.

use std::time::{SystemTime, UNIX_EPOCH};

use chrono::DateTime;

/// Seconds from the Unix epoch to `time`; 0 for a clock set before it.
pub fn unix_seconds(time: SystemTime) -> u64 {
    time.duration_since(UNIX_EPOCH)
        .unwrap_or_default()
        .as_secs()
}

/// Formats the time from `started` to `now` (Unix seconds) in its largest whole unit: `3s`, `2m`,
/// `5h`, `9d`. Returns an empty string if `started` is unknown, and `0s` under clock skew.
pub fn since(started: Option<u64>, now: u64) -> String {
    let Some(started) = started else {
        return String::new();
    };
    let seconds = now.saturating_sub(started);
    match seconds {
        0..60 => format!("{seconds}s"),
        60..3_600 => format!("{}m", seconds / 60),
        3_600..86_400 => format!("{}h", seconds / 3_600),
        _ => format!("{}d", seconds / 86_400),
    }
}

/// Formats Unix seconds as `2026-03-01 14:05:09`, in UTC; empty if they are out of range.
pub fn utc(seconds: u64) -> String {
    let seconds = i64::try_from(seconds).ok();
    let time = seconds.and_then(|seconds| DateTime::from_timestamp(seconds, 0));
    time.map(|time| time.format("%F %T").to_string())
        .unwrap_or_default()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn uses_the_largest_whole_unit() {
        let ages = [
            (0, "0s"),
            (59, "59s"),
            (60, "1m"),
            (7_200, "2h"),
            (864_000, "10d"),
        ];
        for (seconds, shown) in ages {
            assert_eq!(since(Some(5), 5 + seconds), shown);
        }
        assert_eq!(since(Some(1_000), 0), "0s");
        assert_eq!(since(None, 1_000), "");
    }
}
