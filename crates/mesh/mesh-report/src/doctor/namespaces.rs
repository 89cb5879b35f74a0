//! The check of the teams' namespaces. A mesh whose teams keep to their own gets no finding.

use super::check::Check;
use super::facts::Facts;
use crate::view::Outcome;

pub(super) fn check(facts: &Facts) -> Check {
    let mut check = Check::new("namespaces");
    for error in &facts.boundary_errors {
        let (problem, remedy) = error.split_once("; ").unwrap_or((error, "change it"));
        let message = format!("a team could not apply this again: {problem}");
        check.advise(Outcome::Warning, None, message, remedy);
    }
    check
}
