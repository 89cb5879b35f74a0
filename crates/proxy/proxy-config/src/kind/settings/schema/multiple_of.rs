//! `multipleOf` in decimal arithmetic. The validator divides floats, so it refuses 19.99 for 0.01.
//!
//! Its only extension point is a `format`, which is a function without state. So there is one format
//! for each position in a list of divisors, and the validating thread holds that list.

use std::cell::RefCell;
use std::error::Error;

use boon::Format;
use proxy_syntax::decimal::Decimal;
use serde_json::{Number, Value as Json};

/// How the names of the [`FORMATS`] start.
pub(super) const PREFIX: &str = "skein:multipleOf:";

macro_rules! formats {
    ($($index:literal)*) => {
        [$(Format { name: concat!("skein:multipleOf:", $index), func: check::<$index> }),*]
    };
}

/// A schema with more different divisors leaves the others to the validator.
pub(super) const FORMATS: [Format; 32] = formats!(
    0 1 2 3 4 5 6 7 8 9 10 11 12 13 14 15 16 17 18 19 20 21 22 23 24 25 26 27 28 29 30 31
);

thread_local! {
    static DIVISORS: RefCell<Vec<Number>> = const { RefCell::new(Vec::new()) };
}

/// Sets the divisors for the validation that follows on this thread.
pub(super) fn set_divisors(divisors: &[Number]) {
    DIVISORS.with_borrow_mut(|current| divisors.clone_into(current));
}

fn check<const INDEX: usize>(value: &Json) -> Result<(), Box<dyn Error>> {
    let divisor = DIVISORS.with_borrow(|it| it.get(INDEX).cloned());
    match (value, divisor) {
        (Json::Number(number), Some(divisor)) if !is_multiple(number, &divisor) => {
            Err(format!("{number} is not multipleOf {divisor}").into())
        }
        _ => Ok(()),
    }
}

/// A float prints as the shortest decimal that parses to it, which is what its author wrote.
fn is_multiple(number: &Number, divisor: &Number) -> bool {
    let decimal = |it: &Number| Some(Decimal::split_off(it.to_string().trim_start_matches('-'))?.0);
    let both = decimal(number).zip(decimal(divisor));
    both.is_some_and(|(number, divisor)| number.is_multiple_of(divisor))
}
