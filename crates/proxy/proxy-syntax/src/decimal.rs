//! Exact decimal numbers, as people and templates write them: `5`, `0.25`, `1_000`, `1e+06`.
//!
//! Shared by durations, sizes and integer fields. No floating point is involved, so `0.07s` is
//! exactly 70 ms.

/// More digits than this in an exponent cannot describe a usable value.
const EXPONENT_DIGITS_MAX: usize = 3;

/// A non-negative number: `digits` × 10^`exponent`.
#[derive(Debug, Clone, Copy)]
pub struct Decimal {
    digits: u128,
    exponent: i32,
}

/// A [`Decimal`] multiplied by a unit. Values that overflow saturate.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Product {
    /// The result, rounded up.
    pub value: u128,
    /// Whether no rounding was needed.
    pub is_exact: bool,
}

impl Decimal {
    /// Reads the number at the start of `text`, and returns it with the rest.
    pub fn split_off(text: &str) -> Option<(Self, &str)> {
        let (whole, rest) = split_digits(text);
        let (fraction, rest) = rest.strip_prefix('.').map_or(("", rest), split_digits);
        if whole.is_empty() && fraction.is_empty() {
            return None;
        }
        let (exponent, rest) = split_exponent(rest).unwrap_or((0, rest));
        let mut number = Self {
            digits: 0,
            exponent,
        };
        for digit in digit_values(whole) {
            number.digits = number.digits.saturating_mul(10).saturating_add(digit);
        }
        for digit in digit_values(fraction.trim_end_matches(['0', '_'])) {
            number.digits = number.digits.checked_mul(10)?.checked_add(digit)?;
            number.exponent = number.exponent.checked_sub(1)?;
        }
        Some((number, rest))
    }

    /// Whether the number is zero.
    pub fn is_zero(self) -> bool {
        self.digits == 0
    }

    /// Whether dividing by `divisor` gives a whole number.
    pub fn is_multiple_of(self, divisor: Self) -> bool {
        let shift = self.exponent.abs_diff(divisor.exponent);
        if self.exponent < divisor.exponent {
            let power = 10u128.checked_pow(shift);
            let digits = power.and_then(|it| it.checked_mul(divisor.digits));
            return digits.map_or_else(|| self.is_zero(), |it| self.digits.is_multiple_of(it));
        }
        // Each further power of ten cancels a 2 and a 5 of the divisor.
        let mut digits = divisor.digits;
        for _ in 0..shift.min(u128::BITS) {
            for prime in [2, 5] {
                if digits.is_multiple_of(prime) {
                    digits /= prime;
                }
            }
        }
        self.digits.is_multiple_of(digits)
    }

    /// Multiplies the number by a unit.
    pub fn times(self, factor: u64) -> Product {
        let value = self.digits.saturating_mul(factor.into());
        let power = 10u128.saturating_pow(self.exponent.unsigned_abs());
        if self.exponent >= 0 || value == u128::MAX {
            let value = value.saturating_mul(power);
            return Product {
                value,
                is_exact: true,
            };
        }
        Product {
            value: value.div_ceil(power),
            is_exact: value.is_multiple_of(power),
        }
    }
}

/// Splits off leading digits, which may be grouped by underscores.
fn split_digits(text: &str) -> (&str, &str) {
    let run = text.bytes();
    let run = run.take_while(|byte| byte.is_ascii_digit() || *byte == b'_');
    let digits = text[..run.count()].trim_end_matches('_');
    let length = if text.starts_with('_') {
        0
    } else {
        digits.len()
    };
    text.split_at(length)
}

fn digit_values(digits: &str) -> impl Iterator<Item = u128> {
    let digits = digits.bytes().filter(u8::is_ascii_digit);
    digits.map(|digit| u128::from(digit - b'0'))
}

fn split_exponent(text: &str) -> Option<(i32, &str)> {
    let signed = text.strip_prefix(['e', 'E'])?;
    let sign = usize::from(signed.starts_with(['+', '-']));
    let digits = signed[sign..]
        .bytes()
        .take_while(u8::is_ascii_digit)
        .count();
    let (exponent, rest) = signed.split_at(sign + digits);
    let exponent = exponent.parse().ok()?;
    (digits <= EXPONENT_DIGITS_MAX).then_some((exponent, rest))
}

/// Whether `text` has a comma between digits, which is a decimal mark in some locales and a
/// thousands separator in others.
pub fn has_comma(text: &str) -> bool {
    let mut triples = text.as_bytes().windows(3);
    triples.any(|it| it[0].is_ascii_digit() && it[1] == b',' && it[2].is_ascii_digit())
}

/// Whether `text` is like `1.000`: one in some locales, a thousand in others.
pub fn has_thousands_point(text: &str) -> bool {
    text.split_once('.').is_some_and(|(whole, group)| {
        let digits = |part: &str| part.bytes().all(|byte| byte.is_ascii_digit());
        let is_valid = (1..=3).contains(&whole.len()) && group.len() == 3;
        is_valid && !whole.starts_with('0') && digits(whole) && digits(group)
    })
}
