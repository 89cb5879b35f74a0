//! What a scalar without quotes means in YAML 1.2, whatever its spelling.

use serde_json::Number;

/// The meaning of a scalar without quotes.
pub(crate) enum Scalar {
    Null,
    Boolean(bool),
    /// `yes`, `no`, `on` or `off`: a boolean in YAML 1.1, and a string in YAML 1.2.
    OldBoolean,
    /// In JSON's spelling, with all of its digits.
    Number(String),
    /// Such as `0644`, `1_000` or `0b11`, on which YAML 1.1 and 1.2 disagree.
    AmbiguousNumber,
    /// Infinity, NaN, or a number beyond the range that JSON's readers have.
    OutOfRange,
    String,
}

impl Scalar {
    pub(crate) fn of(text: &str) -> Self {
        match text {
            "null" | "Null" | "NULL" => Self::Null,
            "true" | "True" | "TRUE" => Self::Boolean(true),
            "false" | "False" | "FALSE" => Self::Boolean(false),
            "yes" | "Yes" | "YES" | "no" | "No" | "NO" | "on" | "On" | "ON" | "off" | "Off"
            | "OFF" => Self::OldBoolean,
            ".nan" | ".NaN" | ".NAN" => Self::OutOfRange,
            _ => number(text).unwrap_or(Self::String),
        }
    }
}

fn number(text: &str) -> Option<Scalar> {
    let unsigned = text.strip_prefix(['+', '-']).unwrap_or(text);
    if matches!(unsigned, ".inf" | ".Inf" | ".INF") {
        return Some(Scalar::OutOfRange);
    }
    if unsigned.starts_with(|it: char| it.is_ascii_digit()) && unsigned.contains('_') {
        return number(&text.replace('_', "")).map(|_| Scalar::AmbiguousNumber);
    }
    let (radix, digits) = match unsigned.split_at_checked(2) {
        Some(("0x", digits)) => (16, digits),
        Some(("0o", digits)) => (8, digits),
        Some(("0b", digits)) => (2, digits),
        _ => return decimal(text.starts_with('-'), unsigned),
    };
    if digits.is_empty() || !digits.chars().all(|it| it.is_digit(radix)) {
        return None;
    }
    Some(match u64::from_str_radix(digits, radix) {
        _ if radix == 2 || unsigned != text => Scalar::AmbiguousNumber,
        Ok(value) => Scalar::Number(value.to_string()),
        Err(_) => Scalar::OutOfRange,
    })
}

/// Rewrites the text, because a float would lose digits, and turn `1.10` into `1.1`.
fn decimal(is_negative: bool, text: &str) -> Option<Scalar> {
    let is_digits = |text: &str| text.bytes().all(|it| it.is_ascii_digit());
    let (mantissa, exponent) = text.split_at(text.find(['e', 'E']).unwrap_or(text.len()));
    let (whole, fraction) = mantissa.split_once('.').unwrap_or((mantissa, ""));
    let power = exponent.get(1..).unwrap_or("0");
    let power = power.strip_prefix(['+', '-']).unwrap_or(power);
    let has_digits = whole.len() + fraction.len() > 0 && !power.is_empty();
    if !has_digits || ![whole, fraction, power].into_iter().all(is_digits) {
        return None;
    }
    if whole.len() > 1 && whole.starts_with('0') {
        return Some(Scalar::AmbiguousNumber);
    }
    let sign = if is_negative { "-" } else { "" };
    let before = if whole.is_empty() { "0" } else { "" };
    let after = if mantissa.ends_with('.') { "0" } else { "" };
    let json = [sign, before, mantissa, after, exponent].concat();
    Some(match json.parse::<Number>() {
        Ok(_) => Scalar::Number(json),
        Err(_) => Scalar::OutOfRange,
    })
}
