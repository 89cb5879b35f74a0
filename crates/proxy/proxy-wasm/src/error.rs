//! Why a module does not load, and why a callback fails.

use std::fmt::{self, Display};

use wasmi::TrapCode;

/// The most characters in a [`LoadError`], which may quote names and messages from the module.
const MESSAGE_CHARS_MAX: usize = 600;

/// Why a module cannot run. It is displayed on one line, as `problem; remedy`.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub struct LoadError {
    /// What is wrong.
    pub problem: String,
    /// What to do about it, or the plugin's own advice from its log. It may be empty.
    pub remedy: String,
}

impl LoadError {
    pub(crate) fn new(problem: impl Display) -> Self {
        Self::with_remedy(problem, "")
    }

    pub(crate) fn with_remedy(problem: impl Display, remedy: &str) -> Self {
        let problem = one_line(&problem.to_string(), MESSAGE_CHARS_MAX);
        let used = problem.chars().count() + "; ".len();
        let remedy = one_line(remedy, MESSAGE_CHARS_MAX.saturating_sub(used));
        Self { problem, remedy }
    }
}

impl Display for LoadError {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.problem)?;
        if !self.remedy.is_empty() {
            write!(f, "; {}", self.remedy)?;
        }
        Ok(())
    }
}

fn one_line(text: &str, chars_max: usize) -> String {
    let words = text.split(|c: char| c.is_whitespace() || c.is_control());
    let words: Vec<_> = words.filter(|word| !word.is_empty()).collect();
    words.join(" ").chars().take(chars_max).collect()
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

/// What happened to the callback with this name.
pub(crate) fn describe(name: impl Display, error: &wasmi::Error) -> LoadError {
    match Failure::of(error) {
        Failure::Trap => LoadError::new(format_args!("{name} trapped: {error}")),
        Failure::OutOfFuel => LoadError::with_remedy(
            format_args!("{name} ran out of CPU time"),
            "fix the plugin or raise `cpu_limit`",
        ),
        Failure::OutOfMemory => LoadError::with_remedy(
            format_args!("{name} ran out of memory"),
            "fix the plugin or raise `memory`",
        ),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_quoted_semicolon_does_not_start_the_remedy() {
        let error = LoadError::new("the module imports `a; b`");
        assert_eq!(error.remedy, "");
        let error = LoadError::with_remedy("it\nfails", "it logged: a; b");
        assert_eq!(error.problem, "it fails");
        assert_eq!(error.to_string(), "it fails; it logged: a; b");
    }

    #[test]
    fn the_limit_covers_both_parts() {
        let long = "é".repeat(2 * MESSAGE_CHARS_MAX);
        for problem in ["short", &long] {
            let text = LoadError::with_remedy(problem, &long).to_string();
            assert_eq!(text.chars().count(), MESSAGE_CHARS_MAX);
        }
    }
}
