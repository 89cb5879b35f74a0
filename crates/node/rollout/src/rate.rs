//! Shares of requests, and the evidence that two of them differ.
//!
//! Evidence is the log-likelihood ratio of a G-test. Chance reaches a value of `x` with a
//! probability of about `e^-x` or less.

use std::iter::Sum;
use std::ops::{Add, Sub};

/// A number of bad requests among a total.
#[derive(Debug, Clone, Copy, Default)]
pub(crate) struct Rate {
    pub(crate) bad: f64,
    pub(crate) total: f64,
}

impl Rate {
    pub(crate) fn new(bad: u64, total: u64) -> Self {
        Self {
            bad: bad.min(total) as f64,
            total: total as f64,
        }
    }

    pub(crate) fn of_share(share: f64, total: f64) -> Self {
        Self {
            bad: share * total,
            total,
        }
    }

    pub(crate) fn share(self) -> f64 {
        self.bad / self.total.max(1.0)
    }

    /// The evidence that this share exceeds that of `reference` by more than `margin`.
    pub(crate) fn excess(self, reference: Self, margin: f64) -> f64 {
        let allowed = Self {
            bad: (reference.share() + margin).min(1.0) * reference.total,
            total: reference.total,
        };
        match self.share() > allowed.share() {
            true => self.difference(allowed),
            false => 0.0,
        }
    }

    /// The evidence that this share exceeds a fixed one.
    pub(crate) fn above(self, share: f64) -> f64 {
        match self.share() > share {
            true => {
                self.log_likelihood()
                    - self.bad * share.ln()
                    - (self.total - self.bad) * (1.0 - share).ln()
            }
            false => 0.0,
        }
    }

    /// The evidence that the two shares differ.
    fn difference(self, other: Self) -> f64 {
        self.log_likelihood() + other.log_likelihood() - (self + other).log_likelihood()
    }

    fn log_likelihood(self) -> f64 {
        let term = |count: f64| match count > 0.0 {
            true => count * (count / self.total).ln(),
            false => 0.0,
        };
        term(self.bad) + term(self.total - self.bad)
    }
}

impl Add for Rate {
    type Output = Self;

    fn add(self, other: Self) -> Self {
        Self {
            bad: self.bad + other.bad,
            total: self.total + other.total,
        }
    }
}

impl Sub for Rate {
    type Output = Self;

    fn sub(self, other: Self) -> Self {
        Self {
            bad: self.bad - other.bad,
            total: self.total - other.total,
        }
    }
}

impl Sum for Rate {
    fn sum<I: Iterator<Item = Self>>(rates: I) -> Self {
        rates.fold(Self::default(), Add::add)
    }
}
