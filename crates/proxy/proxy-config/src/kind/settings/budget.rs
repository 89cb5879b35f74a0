//! The limit on the work of checking one Settings, or one value under a KeyPolicy.
//!
//! It counts steps instead of time, so that the CLI and every leader reach the same verdict.

use serde_json::Value as Json;

const STEPS_MIN: usize = 200_000;
const STEPS_PER_BYTE: usize = 10;
const STEPS_MAX: usize = 2_000_000;
/// Copying or scanning this much text counts as one step.
pub(super) const BYTES_PER_STEP: usize = 32;

/// A number of steps. A step handles one value.
pub(super) struct Budget {
    remaining: usize,
    limit: usize,
}

impl Budget {
    /// The budget of a value, or of a stored resource, of this size.
    pub(super) fn for_size(bytes: usize) -> Self {
        let limit = (STEPS_MIN + bytes * STEPS_PER_BYTE).min(STEPS_MAX);
        Self {
            remaining: limit,
            limit,
        }
    }

    /// Runs optional work, which may spend half of what remains.
    pub(super) fn with_half<T>(&mut self, work: impl FnOnce(&mut Self) -> T) -> T {
        let reserved = self.remaining.div_ceil(2);
        self.remaining -= reserved;
        let result = work(self);
        self.remaining += reserved;
        result
    }

    pub(super) fn spend(&mut self, steps: usize) -> Result<(), String> {
        self.remaining = self.remaining.saturating_sub(steps);
        match self.is_spent() {
            true => Err(format!(
                "checking it exceeds the work limit of {} steps",
                self.limit
            )),
            false => Ok(()),
        }
    }

    pub(super) fn is_spent(&self) -> bool {
        self.remaining == 0
    }
}

/// The steps that copying or comparing `value` takes.
pub(super) fn weight(value: &Json) -> usize {
    let field = |(key, value): (&String, &Json)| key.len() / BYTES_PER_STEP + weight(value);
    1 + match value {
        Json::String(text) => text.len() / BYTES_PER_STEP,
        Json::Array(items) => items.iter().map(weight).sum(),
        Json::Object(fields) => fields.iter().map(field).sum(),
        _ => 0,
    }
}
