//! The check of OIDC logins. It is listed only with a problem, because it tries no login itself.

use super::check::Check;
use super::facts::Facts;
use crate::problem::Code;
use crate::view::Outcome;

pub(super) fn check(facts: &Facts) -> Check {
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
            check
                .add(Code::LoginsFailing, outcome, Some(node), message, remedy)
                .about(&error.filter);
        }
    }
    check
}
