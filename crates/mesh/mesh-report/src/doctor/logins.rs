//! The check of OIDC logins. It is listed only with a problem, because it tries no login itself.

use super::{Check, Facts};
use crate::view::{Finding, Outcome};

pub(super) fn check(facts: &Facts) -> Vec<Finding> {
    let mut check = Check::new("logins");
    for (node, checkup) in facts.checkups() {
        for error in &checkup.login_errors {
            let (outcome, remedy) = match error.is_misconfigured {
                true => (
                    Outcome::Failure,
                    "compare the filter's settings and client secret with those at the provider",
                ),
                false => (
                    Outcome::Warning,
                    "check that the node can reach the provider, and try a login",
                ),
            };
            let message = format!("filter {}: {}", error.filter, error.cause);
            check.add(outcome, Some(node), message, remedy);
        }
    }
    match check.problems.is_empty() {
        true => Vec::new(),
        false => check.finish(""),
    }
}
