//! The argument of `%START_TIME(…)%`: `strftime` specifiers, with Envoy's for fractions of a
//! second.

use std::fmt::Write as _;
use std::str::FromStr;
use std::time::Duration;

use chrono::DateTime;
use chrono::format::{Item, StrftimeItems};

use crate::value::ValueError;

/// A format for a point in time, which is always shown in UTC.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct TimeFormat(Box<[Part]>);

#[derive(Debug, Clone, PartialEq, Eq)]
enum Part {
    Strftime(Vec<Item<'static>>),
    /// This many digits of the fraction of the second, from 1 to 9.
    Fraction(u32),
}

impl TimeFormat {
    /// Appends the time that is `since_epoch` after the Unix epoch.
    pub fn write(&self, since_epoch: Duration, out: &mut String) {
        let seconds = i64::try_from(since_epoch.as_secs()).unwrap_or(i64::MAX);
        let time = DateTime::from_timestamp(seconds, 0).unwrap_or_default();
        for part in &self.0 {
            // Only specifiers that cannot be formatted fail, and parsing rejects them.
            let _ = match part {
                Part::Strftime(items) => time.format_with_items(items.iter()).write_to(out),
                Part::Fraction(digits) => {
                    let fraction = since_epoch.subsec_nanos() / 10_u32.pow(9 - digits);
                    write!(out, "{fraction:0width$}", width = *digits as usize)
                }
            };
        }
    }
}

impl FromStr for TimeFormat {
    type Err = ValueError;

    fn from_str(text: &str) -> Result<Self, ValueError> {
        let invalid = || {
            ValueError::new(format!(
                "{text:?} is not a time format; use strftime's specifiers, and %3f for \
                 milliseconds, as in %Y-%m-%dT%H:%M:%S.%3fZ"
            ))
        };
        let strftime = |format: &str| {
            let items = StrftimeItems::new(format).parse_to_owned();
            items.map(Part::Strftime).map_err(|_| invalid())
        };
        let (mut parts, mut pending, mut rest) = (Vec::new(), String::new(), text);
        while let Some((literal, after)) = rest.split_once('%') {
            let specifier = Specifier::read(after.as_bytes()).ok_or_else(invalid)?;
            let (written, after) = after.split_at(specifier.length);
            pending.push_str(literal);
            match specifier.replacement {
                Some(replacement) => pending.push_str(replacement),
                None => pending.extend(["%", written]),
            }
            if let Some(digits) = specifier.fraction {
                let before = strftime(&std::mem::take(&mut pending))?;
                parts.extend([before, Part::Fraction(digits)]);
            }
            rest = after;
        }
        parts.push(strftime(&(pending + rest))?);
        Ok(Self(parts.into()))
    }
}

/// What follows a `%`.
struct Specifier {
    length: usize,
    /// The same in chrono's syntax, without the fraction, if that differs.
    replacement: Option<&'static str>,
    /// The number of fractional digits that follow.
    fraction: Option<u32>,
}

impl Specifier {
    fn read(text: &[u8]) -> Option<Self> {
        let count = |digit: &u8| Some(u32::from(digit - b'0'));
        let (length, replacement, fraction) = match text {
            [b'f', ..] => (1, Some(""), Some(9)),
            [digit @ b'1'..=b'9', b'f', ..] => (2, Some(""), count(digit)),
            [b'E', digit @ b'1'..=b'9', b'f', ..] => (3, Some(""), count(digit)),
            [b'E', digit @ b'1'..=b'9', b'S', ..] => (3, Some("%S."), count(digit)),
            [b'E', b'*', b'S', ..] => (3, Some("%S."), Some(9)),
            [b'E', b'z', ..] => (2, Some("%:z"), None),
            [b'E', b'T', ..] => (2, Some("T"), None),
            // A line break.
            [b'n', ..] => return None,
            [b'%' | b'a'..=b'z' | b'A'..=b'D' | b'F'..=b'Z', ..] => (1, None, None),
            _ => return None,
        };
        Some(Self {
            length,
            replacement,
            fraction,
        })
    }
}
