//! The limit on the work of checking one Settings, or one value under a KeyPolicy.
//!
//! It counts steps instead of time, so that the CLI and every leader reach the same verdict.

use serde_json::Value as Json;

const STEPS_MIN: usize = 200_000;
const STEPS_PER_BYTE: usize = 10;
const STEPS_MAX: usize = 2_000_000;
/// Copying or scanning this much text counts as one step.
pub(super) const BYTES_PER_STEP: usize = 32;

/// The remaining steps. A step handles one value.
pub(super) struct Budget(usize);

impl Budget {
    /// The budget of a value, or of a stored resource, of this size.
    pub(super) fn for_size(bytes: usize) -> Self {
        Self((STEPS_MIN + bytes * STEPS_PER_BYTE).min(STEPS_MAX))
    }

    pub(super) fn spend(&mut self, steps: usize) -> Result<(), String> {
        self.0 = self.0.saturating_sub(steps);
        match self.is_spent() {
            true => Err("checking it exceeds the work limit".to_owned()),
            false => Ok(()),
        }
    }

    pub(super) fn is_spent(&self) -> bool {
        self.0 == 0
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
