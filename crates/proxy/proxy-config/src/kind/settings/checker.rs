//! Checks the values under a KeyPolicy, with the parsers and limits of a Settings' files.

use std::fmt;

use model::reason::Explanation;
use serde_json::Value as Json;

use super::budget::Budget;
use super::format::{Format, position_after};
use super::schema::Schema;
use super::stack;

/// Parsers and validators quote their input, which may be a whole file.
pub(super) const PROBLEM_BYTES_MAX: usize = 300;
pub(super) const WORK_REMEDY: &str = "make it smaller, or simplify the schema";

/// A format, and optionally a compiled schema.
pub struct ValueChecker {
    format: Format,
    schema: Option<Schema>,
}

impl ValueChecker {
    pub(crate) fn new(format: Format, schema: Option<&Json>) -> Result<Self, String> {
        let compile = |written: &Json| -> Result<Schema, String> {
            let mut budget = Budget::for_size(written.to_string().len());
            stack::large(|| Schema::compile(written, &mut budget))?
        };
        match schema.map(compile).transpose() {
            Ok(schema) => Ok(Self { format, schema }),
            Err(problem) => Err(format!("cannot use this schema: {}", abridge(&problem))),
        }
    }

    /// Checks one value. It may block.
    ///
    /// # Errors
    /// The first problem and its position, as one short line. Not every problem has a remedy.
    pub fn check(&self, value: &[u8]) -> Result<(), Explanation> {
        if value.starts_with("\u{feff}".as_bytes()) && !self.format.allows_byte_order_mark() {
            return Err(Explanation::new(
                "the value starts with a byte order mark (U+FEFF), which many parsers reject",
                "save it as UTF-8 without the mark",
            ));
        }
        let mut budget = Budget::for_size(value.len());
        let documents = self.parse(value, &mut budget).map_err(|problem| {
            let remedy = budget.is_spent().then_some("use fewer aliases");
            Explanation::new(abridge(&problem), remedy.unwrap_or_default())
        })?;
        let Some(schema) = &self.schema else {
            return Ok(());
        };
        match schema.first_violation(&documents, &mut budget) {
            Ok(None) => Ok(()),
            Ok(Some(it)) => {
                let problem = abridge(&format!("the value violates the schema {it}"));
                Err(Explanation::new(problem, ""))
            }
            Err(problem) => Err(Explanation::new(problem, WORK_REMEDY)),
        }
    }

    fn parse(&self, value: &[u8], budget: &mut Budget) -> Result<Vec<Json>, String> {
        let text = str::from_utf8(value).map_err(|error| {
            let before = String::from_utf8_lossy(&value[..error.valid_up_to()]);
            format!("invalid UTF-8 at {}", position_after(&before))
        })?;
        let format = self.format;
        stack::for_depth(format.recursion(text), || format.parse(text, budget))?
    }
}

impl fmt::Debug for ValueChecker {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("ValueChecker").finish_non_exhaustive()
    }
}

/// Cuts out the middle, because a JSON pointer comes first, and a line number last.
fn abridge(problem: &str) -> String {
    // A semicolon would start the remedy.
    let mut text = problem.replace(char::is_control, " ").replace("; ", ", ");
    if text.len() > PROBLEM_BYTES_MAX {
        let start = text.floor_char_boundary(PROBLEM_BYTES_MAX * 2 / 3);
        let end = text.floor_char_boundary(text.len() - PROBLEM_BYTES_MAX / 3);
        text.replace_range(start..end, "…");
    }
    text
}
