//! The check of the teams' namespaces. A mesh whose teams keep to their own gets no finding.

use super::check::Check;
use super::facts::{Facts, Refusal};
use crate::view::Outcome;

pub(super) fn check(facts: &Facts) -> Check {
    let mut check = Check::new("namespaces");
    for Refusal {
        resource,
        explanation,
    } in &facts.boundary_errors
    {
        let (cause, remedy) = (&explanation.cause, explanation.remedy_or("change it"));
        let message = format!("a team could not apply this again: {resource}: {cause}");
        check.advise(Outcome::Warning, None, message, remedy);
    }
    check
}
