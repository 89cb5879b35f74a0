//! The check of the teams' namespaces. A mesh whose teams keep to their own gets no finding.

use super::{Check, Facts};
use crate::view::{Finding, Outcome};

const LISTED_MAX: usize = 50;

pub(super) fn check(facts: &Facts) -> Vec<Finding> {
    let mut check = Check::new("namespaces");
    for error in facts.boundary_errors.iter().take(LISTED_MAX) {
        let (problem, remedy) = error.split_once("; ").unwrap_or((error, "change it"));
        let message = format!("edition v0.5 refuses this from a team: {problem}");
        check.add(Outcome::Warning, None, message, remedy);
    }
    if let Some(more @ 1..) = facts.boundary_errors.len().checked_sub(LISTED_MAX) {
        let remedy = "resolve those above, and run `skein doctor` again";
        check.add(Outcome::Warning, None, format!("and {more} more"), remedy);
    }
    check.problems
}
