//! The limit on how much larger than its text an input may become, such as through YAML aliases.

/// Any input may expand this far, which is several times the largest resource.
const BYTES_MIN: usize = 8 << 20;
const BYTES_PER_INPUT_BYTE: usize = 16;
/// What a value counts for, besides its text.
pub const VALUE_BYTES: usize = 32;
/// Errors quote their input. No more are collected once they have this size.
pub const ERROR_BYTES_MAX: usize = 1 << 20;
/// The last entry of a list of errors or warnings that has reached its limit.
pub const LIST_IS_FULL: &str = "too many problems to list any more; fix these, and try again";

/// Counts the bytes that were made from an input. Its files and documents share one limit.
#[derive(Debug, Clone, Copy, Default)]
pub struct ExpansionLimit {
    input: usize,
    used: usize,
}

impl ExpansionLimit {
    /// The limit for an input of this size.
    pub fn for_input(bytes: usize) -> Self {
        Self {
            input: bytes,
            used: 0,
        }
    }

    /// Raises the limit for a further part of the input.
    pub fn add_input(&mut self, bytes: usize) {
        self.input += bytes;
    }

    /// The limit, in whole MiB.
    pub fn mebibytes(self) -> usize {
        self.bytes() >> 20
    }

    fn bytes(self) -> usize {
        BYTES_MIN + self.input * BYTES_PER_INPUT_BYTE
    }

    /// Counts `bytes` more.
    ///
    /// # Errors
    /// `problem; remedy`, from the call that exceeds the limit onwards.
    pub fn charge(&mut self, bytes: usize) -> Result<(), String> {
        self.used = self.used.saturating_add(bytes);
        if self.used <= self.bytes() {
            return Ok(());
        }
        Err(format!(
            "the input expands to more than its limit of {} MiB, anchors and aliases counted; use \
             fewer aliases, or split the input",
            self.mebibytes()
        ))
    }
}
