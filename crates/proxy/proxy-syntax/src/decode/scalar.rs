//! Booleans and numbers in the spellings that people and templates produce.
//!
//! The field's type is known here, so `"2"`, `True` and `off` are unambiguous. Text fields never
//! pass through this module: `no` stays a word there.

use std::str::FromStr;

use crate::decimal::{Decimal, has_comma, has_thousands_point};

/// Fields that count in percent although their names do not say so.
const PERCENT_FIELDS: [&str; 5] = [
    "panic_threshold",
    "retry_budget",
    "hash_balance_factor",
    "overprovisioning_factor",
    "failure_percentage_threshold",
];

const SEPARATOR_REMEDY: &str = "the separator may mark decimals or thousands, so write a point \
                                for decimals and nothing between thousands";

/// Why a text is not a value of its field's type.
pub(super) enum ScalarError {
    Invalid,
    /// It has several readings; this is the remedy.
    Ambiguous(&'static str),
}

/// A type that is written as one word. `FromStr` reads its stored form.
pub(super) trait Scalar: FromStr {
    /// Reads any unambiguous spelling.
    fn read(text: &str) -> Result<Self, ScalarError>;
}

/// Drops the sign of `50%` if `field` counts in percent.
pub(super) fn without_percent_sign<'a>(field: &str, text: &'a str) -> &'a str {
    match text.trim_end().strip_suffix('%') {
        Some(number) if field.ends_with("percent") || PERCENT_FIELDS.contains(&field) => number,
        _ => text,
    }
}

impl Scalar for bool {
    fn read(text: &str) -> Result<Self, ScalarError> {
        match &*text.trim().to_ascii_lowercase() {
            "true" | "yes" | "y" | "on" | "1" => Ok(true),
            "false" | "no" | "n" | "off" | "0" => Ok(false),
            _ => Err(ScalarError::Invalid),
        }
    }
}

impl Scalar for char {
    fn read(text: &str) -> Result<Self, ScalarError> {
        text.parse().map_err(|_| ScalarError::Invalid)
    }
}

fn read_integer(text: &str) -> Result<i128, ScalarError> {
    let text = text.trim();
    if has_comma(text) || has_thousands_point(text) {
        return Err(ScalarError::Ambiguous(SEPARATOR_REMEDY));
    }
    let sign = if text.starts_with('-') { -1 } else { 1 };
    let digits = text.strip_prefix(['+', '-']).unwrap_or(text);
    let magnitude = match (digits.split_at_checked(2), Decimal::split_off(digits)) {
        (Some(("0x" | "0X", hex)), _) => u128::from_str_radix(hex, 16).ok(),
        (Some(("0o", octal)), _) => u128::from_str_radix(octal, 8).ok(),
        (_, Some((number, ""))) => {
            let whole = number.times(1);
            whole.is_exact.then_some(whole.value)
        }
        _ => None,
    };
    let magnitude = magnitude.and_then(|magnitude| i128::try_from(magnitude).ok());
    Ok(sign * magnitude.ok_or(ScalarError::Invalid)?)
}

macro_rules! integers {
    ($($type:ty)*) => {$(
        impl Scalar for $type {
            fn read(text: &str) -> Result<Self, ScalarError> {
                Self::try_from(read_integer(text)?).map_err(|_| ScalarError::Invalid)
            }
        }
    )*};
}
integers!(u8 u16 u32 u64 i8 i16 i32 i64);

macro_rules! floats {
    ($($type:ty)*) => {$(
        impl Scalar for $type {
            fn read(text: &str) -> Result<Self, ScalarError> {
                if has_comma(text) {
                    return Err(ScalarError::Ambiguous(SEPARATOR_REMEDY));
                }
                text.trim().parse().map_err(|_| ScalarError::Invalid)
            }
        }
    )*};
}
floats!(f32 f64);
