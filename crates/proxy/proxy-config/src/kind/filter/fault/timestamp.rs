//! Points in time, written as in RFC 3339.

use std::fmt;
use std::str::FromStr;
use std::time::{Duration, SystemTime};

use chrono::{DateTime, SecondsFormat, Utc};

use crate::value::{ValueError, text_form};

/// The end of the year 9999. RFC 3339 has no later times.
const MILLIS_MAX: u64 = 253_402_300_799_999;

/// A time from 1970 to 9999, in whole milliseconds since the Unix epoch.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Timestamp(u64);

impl Timestamp {
    pub(super) fn after(self, duration: Duration) -> Self {
        Self::from(SystemTime::from(self) + duration)
    }
}

/// Clamps the time to the valid range.
impl From<SystemTime> for Timestamp {
    fn from(time: SystemTime) -> Self {
        let elapsed = time.duration_since(SystemTime::UNIX_EPOCH);
        let millis = u64::try_from(elapsed.unwrap_or_default().as_millis());
        Self(millis.unwrap_or(u64::MAX).min(MILLIS_MAX))
    }
}

impl From<Timestamp> for SystemTime {
    fn from(time: Timestamp) -> Self {
        Self::UNIX_EPOCH + Duration::from_millis(time.0)
    }
}

impl FromStr for Timestamp {
    type Err = ValueError;

    fn from_str(text: &str) -> Result<Self, ValueError> {
        let time = DateTime::parse_from_rfc3339(text).ok();
        let millis = time.and_then(|time| u64::try_from(time.timestamp_millis()).ok());
        millis
            .filter(|it| *it <= MILLIS_MAX)
            .map(Self)
            .ok_or_else(|| {
                ValueError::new(format!(
                    "{text:?} is not a time with a zone; write it as 2030-01-31T17:00:00Z or \
                 2030-01-31T18:00:00+01:00"
                ))
            })
    }
}

impl fmt::Display for Timestamp {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let time = DateTime::<Utc>::from(SystemTime::from(*self));
        f.write_str(&time.to_rfc3339_opts(SecondsFormat::AutoSi, true))
    }
}

text_form!(
    Timestamp,
    "A time with a zone (RFC 3339), such as `2030-01-31T17:00:00Z`.",
    "^[0-9]{4}-[0-9]{2}-[0-9]{2}[Tt ][0-9:.]+([Zz]|[+-][0-9]{2}:[0-9]{2})$"
);

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn is_stored_in_utc_with_milliseconds() {
        for (written, stored) in [
            ("2030-01-31T18:00:00+01:00", "2030-01-31T17:00:00Z"),
            ("2030-01-31 17:00:00.2509z", "2030-01-31T17:00:00.250Z"),
            ("9999-12-31T23:59:59.999Z", "9999-12-31T23:59:59.999Z"),
        ] {
            assert_eq!(written.parse::<Timestamp>().unwrap().to_string(), stored);
        }
    }

    #[test]
    fn rejects_times_without_a_zone_or_out_of_range() {
        for text in [
            "10m",
            "2030-01-31",
            "2030-01-31T17:00:00",
            "1969-12-31T23:59:59Z",
            "9999-12-31T23:59:59-01:00",
        ] {
            assert!(text.parse::<Timestamp>().is_err(), "{text}");
        }
    }
}
