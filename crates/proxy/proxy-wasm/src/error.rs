//! Why a module does not load, and why a callback fails.

use std::fmt::Display;

use wasmi::TrapCode;

/// The most characters in a [`LoadError`], which may quote names and messages from the module.
const MESSAGE_CHARS_MAX: usize = 600;

/// Why a module cannot run. The message is one line.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("{0}")]
pub struct LoadError(String);

impl LoadError {
    pub(crate) fn new(message: impl Display) -> Self {
        let message = message.to_string();
        let words = message.split(|c: char| c.is_whitespace() || c.is_control());
        let words: Vec<_> = words.filter(|word| !word.is_empty()).collect();
        Self(words.join(" ").chars().take(MESSAGE_CHARS_MAX).collect())
    }
}

/// Why a callback did not complete.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Failure {
    Trap,
    /// It exceeded `cpu_limit`.
    OutOfFuel,
    OutOfMemory,
}

impl Failure {
    pub(crate) const ALL: [Self; 3] = [Self::Trap, Self::OutOfFuel, Self::OutOfMemory];

    pub(crate) fn of(error: &wasmi::Error) -> Self {
        match error.as_trap_code() {
            Some(TrapCode::OutOfFuel) => Self::OutOfFuel,
            Some(TrapCode::GrowthOperationLimited | TrapCode::OutOfSystemMemory) => {
                Self::OutOfMemory
            }
            _ => Self::Trap,
        }
    }

    /// The rule in the access log, and the label of the metric.
    pub(crate) fn name(self) -> &'static str {
        match self {
            Self::Trap => "trap",
            Self::OutOfFuel => "out_of_fuel",
            Self::OutOfMemory => "out_of_memory",
        }
    }
}

/// What happened to a callback, to follow its name in a message.
pub(crate) fn describe(error: &wasmi::Error) -> String {
    match Failure::of(error) {
        Failure::Trap => format!("trapped: {error}"),
        Failure::OutOfFuel => "ran out of CPU time; fix the plugin or raise `cpu_limit`".into(),
        Failure::OutOfMemory => "ran out of memory; fix the plugin or raise `memory`".into(),
    }
}
