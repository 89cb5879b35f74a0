//! Formats wall-clock time for the `Date` header and the access log.
//!
//! A worker renders the header at most once a second. Timeouts use the monotonic clock instead.

use std::time::{Duration, SystemTime, UNIX_EPOCH};

use chrono::{DateTime, Datelike, Timelike};

/// The last second of the year 9999. Neither format can represent a later time.
const LATEST: Duration = Duration::from_secs(253_402_300_799);

/// Caches the `Date` header for the current second.
#[derive(Debug, Default)]
pub(crate) struct WallClock {
    second: Option<u64>,
    date: String,
}

impl WallClock {
    /// The current time as IMF-fixdate (RFC 9110, 5.6.7): `Sun, 06 Nov 1994 08:49:37 GMT`.
    pub(crate) fn date(&mut self) -> &str {
        self.date_at(SystemTime::now())
    }

    fn date_at(&mut self, now: SystemTime) -> &str {
        let since = since_epoch(now);
        let second = since.as_secs();
        if self.second != Some(second) {
            self.second = Some(second);
            self.date = httpdate::fmt_http_date(UNIX_EPOCH + since);
        }
        &self.date
    }
}

/// Formats `at` as RFC 3339 in UTC with milliseconds: `1994-11-06T08:49:37.123Z`.
pub fn timestamp(at: SystemTime) -> String {
    let since = since_epoch(at);
    let time = DateTime::from_timestamp(since.as_secs().cast_signed(), 0).unwrap_or_default();
    let (date, time) = (time.date_naive(), time.time());
    let (year, month, day) = (date.year(), date.month(), date.day());
    let (hours, minutes, seconds) = (time.hour(), time.minute(), time.second());
    let millis = since.subsec_millis();
    format!("{year:04}-{month:02}-{day:02}T{hours:02}:{minutes:02}:{seconds:02}.{millis:03}Z")
}

/// The current time in seconds since the Unix epoch, as certificates count it.
pub(crate) fn unix_seconds() -> u64 {
    since_epoch(SystemTime::now()).as_secs()
}

/// Clamped, because httpdate panics outside the years 1970 to 9999.
fn since_epoch(at: SystemTime) -> Duration {
    at.duration_since(UNIX_EPOCH)
        .unwrap_or_default()
        .min(LATEST)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn formats_timestamps_at_calendar_boundaries() {
        for (seconds, expected) in [
            (0, "1970-01-01T00:00:00.000Z"),
            (784_111_777, "1994-11-06T08:49:37.000Z"),
            (951_782_400, "2000-02-29T00:00:00.000Z"),
            (1_709_251_199, "2024-02-29T23:59:59.000Z"),
            (4_107_542_400, "2100-03-01T00:00:00.000Z"),
        ] {
            assert_eq!(
                timestamp(UNIX_EPOCH + Duration::from_secs(seconds)),
                expected
            );
        }
    }

    #[test]
    fn formats_the_date_header_as_imf_fixdate() {
        let mut clock = WallClock::default();
        let second = Duration::from_secs(1);
        let start = UNIX_EPOCH + 784_111_777 * second;
        for (now, expected) in [
            (start, "Sun, 06 Nov 1994 08:49:37 GMT"),
            (start + second / 2, "Sun, 06 Nov 1994 08:49:37 GMT"),
            (start + second, "Sun, 06 Nov 1994 08:49:38 GMT"),
            (UNIX_EPOCH - second, "Thu, 01 Jan 1970 00:00:00 GMT"),
            (start + LATEST, "Fri, 31 Dec 9999 23:59:59 GMT"),
        ] {
            assert_eq!(clock.date_at(now), expected);
        }
    }
}
