//! Durations, sizes, maps and lists, in the other products' spellings and in Skein's.

use std::time::Duration;

use proxy_config::{Size, Time};
use serde_json::Value;

/// The longest duration in Skein's config.
const DURATION_MAX: Duration = Duration::from_secs(365 * 24 * 3600);
/// The largest size in Skein's config.
const SIZE_MAX: u64 = 1 << 40;
/// The units of a duration, in nanoseconds.
const UNITS: [(&str, f64); 7] = [
    ("ns", 1.0),
    ("us", 1e3),
    ("ms", 1e6),
    ("s", 1e9),
    ("m", 60e9),
    ("h", 3600e9),
    ("d", 86_400e9),
];

/// Parses protobuf's `0.25s` and Go's `1m30s`.
pub(crate) fn parse_duration(text: &str) -> Option<Duration> {
    if text == "0" {
        return Some(Duration::ZERO);
    }
    let is_numeric = |c: char| c.is_ascii_digit() || c == '.';
    let (mut rest, mut nanos) = (text, 0.0);
    loop {
        let (number, tail) = rest.split_at(rest.find(|c| !is_numeric(c))?);
        let (unit, tail) = tail.split_at(tail.find(is_numeric).unwrap_or(tail.len()));
        let (_, factor) = UNITS.iter().find(|(name, _)| *name == unit)?;
        nanos += number.parse::<f64>().ok()? * factor;
        if tail.is_empty() {
            return Some(Duration::from_nanos(nanos.round() as u64));
        }
        rest = tail;
    }
}

/// Skein's spelling. It rounds up to milliseconds, because `0s` would disable a timeout.
pub(crate) fn duration(duration: Duration) -> String {
    let millis = duration.min(DURATION_MAX).as_nanos().div_ceil(1_000_000);
    Time(Duration::from_millis(millis as u64)).to_string()
}

/// Skein's spelling of a number of bytes.
pub(crate) fn size(bytes: u64) -> String {
    Size(bytes.min(SIZE_MAX)).to_string()
}

/// Removes the fields of an object that are null, false or empty, which are Skein's defaults.
pub(crate) fn without_defaults(mut value: Value) -> Value {
    if let Some(fields) = value.as_object_mut() {
        fields.retain(|_, value| match value {
            Value::Null | Value::Bool(false) => false,
            Value::Array(items) => !items.is_empty(),
            Value::Object(fields) => !fields.is_empty(),
            _ => true,
        });
    }
    value
}

/// The items without repetitions, which the other products allow and Skein rejects.
pub(crate) fn unique<T: PartialEq>(items: impl IntoIterator<Item = T>) -> Vec<T> {
    let mut unique = Vec::new();
    for item in items {
        if !unique.contains(&item) {
            unique.push(item);
        }
    }
    unique
}

/// The elements of a list, or none for any other value.
pub(crate) fn items(list: &Value) -> &[Value] {
    list.as_array().map_or(&[], Vec::as_slice)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn durations_are_respelled() {
        let cases = [
            ("0.25s", "250ms"),
            ("0.1s", "100ms"),
            ("1m30s", "90s"),
            ("3600s", "1h"),
            ("0", "0s"),
            ("0.000001s", "1ms"),
        ];
        for (text, expected) in cases {
            assert_eq!(duration(parse_duration(text).unwrap()), expected);
        }
        for text in ["", "5", "s", "-1s", "1.2.3s", "5 s", "5x"] {
            assert_eq!(parse_duration(text), None, "{text}");
        }
    }

    #[test]
    fn the_largest_values_are_valid() {
        assert!(duration(Duration::MAX).parse::<Time>().is_ok());
        assert!(size(u64::MAX).parse::<Size>().is_ok());
    }
}
