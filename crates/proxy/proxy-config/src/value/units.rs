//! Durations and sizes: the one grammar of config files and command-line flags.
//!
//! Every unambiguous spelling is accepted (`0.25s`, `1h 30m`, `1.5 MiB`). The canonical text, which
//! is the stored form, uses the largest unit that needs no fraction.

use std::fmt;
use std::str::FromStr;
use std::time::Duration;

use proxy_syntax::decimal::{Decimal, has_comma, has_thousands_point};

use super::text_form;

/// The longest duration; more is surely a mistake and is refused.
const TIME_MAX: Duration = Duration::from_secs(365 * 24 * 3600);
/// The largest size; more is surely a mistake and is refused.
const SIZE_MAX: u64 = 1 << 40;

/// The units of the stored form, in milliseconds. Older nodes read no others.
const TIME_UNITS: [(&str, u64); 5] = [
    ("d", 86_400_000),
    ("h", 3_600_000),
    ("m", 60_000),
    ("s", 1000),
    ("ms", 1),
];
/// The units of the stored form, in bytes. Older nodes read no others.
const SIZE_UNITS: [(&str, u64); 4] = [
    ("GiB", 1 << 30),
    ("MiB", 1 << 20),
    ("KiB", 1 << 10),
    ("B", 1),
];

const NANOS_PER_MILLI: u64 = 1_000_000;

/// A duration of at most 365 days, in whole milliseconds: `500ms`, `0.25s` or `1h30m`.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Default)]
pub struct Time(pub Duration);

/// A number of bytes: `64KiB`, `1.5MiB` or `65536`.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub struct Size(pub u64);

/// The text is not a duration or size.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum UnitError {
    /// Not of the form number and unit.
    #[error("`{0}` is not a duration; write a number and a unit, such as 500ms, 2.5s, 1h30m or 3d")]
    Time(String),
    /// A bare number: nginx would read seconds, HAProxy milliseconds.
    #[error("`{0}` has no unit; write {0}s for seconds or {0}ms for milliseconds")]
    NoTimeUnit(String),
    /// `M` means months to nginx and systemd.
    #[error(
        "`{0}` is ambiguous: `M` may mean minutes or months; write `m` for minutes, `d` for days"
    )]
    MinutesOrMonths(String),
    /// Not a whole number of milliseconds.
    #[error("`{0}` is finer than a millisecond; round it to whole milliseconds")]
    TimeTooFine(String),
    /// More than `TIME_MAX`.
    #[error("`{0}` is more than 365 days; use a shorter duration")]
    TimeTooLong(String),
    /// Not of the form number and unit.
    #[error("`{0}` is not a size; write a number and a unit, such as 512B, 64KiB or 1.5MiB")]
    Size(String),
    /// A unit such as `MB` or `m`, which programs disagree on.
    #[error(
        "`{text}` is ambiguous: programs count that unit in powers of 1000 or of 1024; \
         write {binary}, or {decimal}B"
    )]
    DecimalOrBinary {
        /// The size as it was written.
        text: String,
        /// The size with the binary unit.
        binary: String,
        /// The number of bytes with the decimal unit.
        decimal: u128,
    },
    /// More than `SIZE_MAX`.
    #[error("`{0}` is more than 1024 GiB; use a smaller size")]
    SizeTooLarge(String),
    /// A separator that depends on the locale.
    #[error(
        "`{0}` is ambiguous: the separator may mark decimals or thousands; \
         write a point for decimals and nothing between thousands"
    )]
    Separator(String),
}

/// Parses a duration like [`Time`], but without its limit of 365 days.
///
/// # Errors
/// The text is not a duration, is ambiguous, or is not a whole number of milliseconds.
pub fn parse_duration(text: &str) -> Result<Duration, UnitError> {
    let text = text.trim();
    if has_comma(text) {
        return Err(UnitError::Separator(text.to_owned()));
    }
    let invalid = || UnitError::Time(text.to_owned());
    let too_fine = || UnitError::TimeTooFine(text.to_owned());
    let expanded = expand_iso_8601(text);
    let mut rest = expanded.as_deref().unwrap_or(text);
    rest = rest.strip_prefix('+').unwrap_or(rest);
    if let Some((number, "")) = Decimal::split_off(rest) {
        return match number.is_zero() {
            true => Ok(Duration::ZERO),
            false => Err(UnitError::NoTimeUnit(text.to_owned())),
        };
    }
    let mut nanos = 0u128;
    loop {
        let (number, unit, after) = split_term(rest).ok_or_else(invalid)?;
        if unit == "M" {
            return Err(UnitError::MinutesOrMonths(text.to_owned()));
        }
        let term = number.times(nanos_per(unit).ok_or_else(invalid)?);
        if !term.is_exact {
            return Err(too_fine());
        }
        nanos = nanos.saturating_add(term.value);
        rest = after.trim_start();
        if rest.is_empty() {
            break;
        }
    }
    let millis = u64::try_from(nanos / u128::from(NANOS_PER_MILLI));
    let millis = millis.map_err(|_| UnitError::TimeTooLong(text.to_owned()))?;
    match nanos.is_multiple_of(NANOS_PER_MILLI.into()) {
        true => Ok(Duration::from_millis(millis)),
        false => Err(too_fine()),
    }
}

/// Rewrites `P1DT2H30M` as `1D2h30m`. Months stay `M`, and so are refused.
fn expand_iso_8601(text: &str) -> Option<String> {
    let period = text.strip_prefix('P')?;
    let (days, time) = period.split_once('T').unwrap_or((period, ""));
    Some(format!("{days}{}", time.to_ascii_lowercase()))
}

/// Splits off one number and its unit, which may be empty.
fn split_term(text: &str) -> Option<(Decimal, &str, &str)> {
    let (number, rest) = Decimal::split_off(text)?;
    let rest = rest.trim_start();
    let after = rest.trim_start_matches(char::is_alphabetic);
    Some((number, &rest[..rest.len() - after.len()], after))
}

fn nanos_per(unit: &str) -> Option<u64> {
    let millis = match &*unit.to_ascii_lowercase() {
        "ns" => return Some(1),
        "us" | "\u{b5}s" | "\u{3bc}s" => return Some(1000),
        "ms" | "msec" | "msecs" | "millis" | "millisecond" | "milliseconds" => 1,
        "s" | "sec" | "secs" | "second" | "seconds" => 1000,
        "m" | "min" | "mins" | "minute" | "minutes" => 60_000,
        "h" | "hr" | "hrs" | "hour" | "hours" => 3_600_000,
        "d" | "day" | "days" => 86_400_000,
        "w" | "week" | "weeks" => 7 * 86_400_000,
        _ => return None,
    };
    Some(millis * NANOS_PER_MILLI)
}

impl Time {
    /// The duration as a timeout, where `0s` means none.
    pub fn as_limit(self) -> Option<Duration> {
        Some(self.0).filter(|time| !time.is_zero())
    }
}

impl Size {
    /// The size as a limit, where `0B` means none.
    pub(crate) fn as_limit(self) -> Option<u64> {
        Some(self.0).filter(|bytes| *bytes > 0)
    }
}

impl FromStr for Time {
    type Err = UnitError;

    fn from_str(text: &str) -> Result<Self, UnitError> {
        match parse_duration(text)? {
            time if time <= TIME_MAX => Ok(Self(time)),
            _ => Err(UnitError::TimeTooLong(text.to_owned())),
        }
    }
}

impl fmt::Display for Time {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let millis = self.0.as_millis();
        if millis == 0 {
            return f.write_str("0s");
        }
        let is_valid = |unit: &&(&str, u64)| millis.is_multiple_of(u128::from(unit.1));
        let (unit, factor) = TIME_UNITS
            .iter()
            .find(is_valid)
            .expect("every count is whole milliseconds");
        write!(f, "{}{unit}", millis / u128::from(*factor))
    }
}

impl FromStr for Size {
    type Err = UnitError;

    /// A bare number counts bytes. A fraction of a larger unit is rounded up to whole bytes.
    fn from_str(text: &str) -> Result<Self, UnitError> {
        let text = text.trim();
        if has_comma(text) || has_thousands_point(text) {
            return Err(UnitError::Separator(text.to_owned()));
        }
        let invalid = || UnitError::Size(text.to_owned());
        let Some((number, unit, "")) = split_term(text.strip_prefix('+').unwrap_or(text)) else {
            return Err(invalid());
        };
        let lower = unit.to_ascii_lowercase();
        let bytes = if matches!(&*lower, "" | "b" | "byte" | "bytes") {
            Some(number.times(1)).filter(|bytes| bytes.is_exact)
        } else {
            let mut prefixes = (1..).zip(['k', 'm', 'g', 't']);
            let prefix = prefixes.find(|(_, letter)| lower.starts_with(*letter));
            let (power, letter) = prefix.ok_or_else(invalid)?;
            match &lower[1..] {
                "i" | "ib" => Some(number.times(1024u64.pow(power))),
                "" | "b" => {
                    let count = text[..text.len() - unit.len()].trim_end();
                    return Err(UnitError::DecimalOrBinary {
                        text: text.to_owned(),
                        binary: format!("{count}{}iB", letter.to_ascii_uppercase()),
                        decimal: number.times(1000u64.pow(power)).value,
                    });
                }
                _ => None,
            }
        };
        match u64::try_from(bytes.ok_or_else(invalid)?.value) {
            Ok(bytes) if bytes <= SIZE_MAX => Ok(Self(bytes)),
            _ => Err(UnitError::SizeTooLarge(text.to_owned())),
        }
    }
}

impl fmt::Display for Size {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let is_valid = |unit: &&(&str, u64)| self.0.is_multiple_of(unit.1) && self.0 > 0;
        let (unit, factor) = SIZE_UNITS.iter().find(is_valid).unwrap_or(&("B", 1));
        write!(f, "{}{unit}", self.0 / factor)
    }
}

/// Whether a valid duration or size has only whole numbers, each followed by one of `units`.
fn has_stored_form(text: &str, units: &[(&str, u64)]) -> bool {
    let is_digit = |c: char| c.is_ascii_digit();
    let mut between = text.split(is_digit).filter(|part| !part.is_empty());
    text.starts_with(is_digit)
        && !text.ends_with(is_digit)
        && between.all(|part| units.iter().any(|(unit, _)| *unit == part))
}

text_form!(
    Time,
    "A duration, such as 500ms, 0.25s, 1h30m or 3d.",
    "^(0|P[0-9.DTHMSW]+|([0-9_.]+ *[A-Za-z]+ *)+)$",
    stored = |text| has_stored_form(text, &TIME_UNITS)
);
text_form!(
    Size,
    "A number of bytes, such as 512B, 64KiB or 1.5MiB.",
    "^[0-9_.]+ *([KMGTkmgt][Ii])?[Bb]?$",
    stored = |text| has_stored_form(text, &SIZE_UNITS)
);

#[cfg(test)]
mod tests;
