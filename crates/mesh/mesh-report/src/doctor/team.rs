//! The checks for a team, whose facts are limited to its namespaces.

use super::check::{self, Check};
use super::facts::Facts;
use super::{certificates, config, instances, namespaces, settings, traffic};
use crate::problem::Problem;
use crate::scope::Scope;
use crate::view::{Finding, Outcome};

/// The checks that judge resources. The others judge the nodes and the store.
const CHECKS: [fn(&Facts) -> Check; 7] = [
    config::check,
    namespaces::check,
    config::rollouts,
    traffic::check,
    certificates::check,
    instances::check,
    settings::check,
];

pub(super) fn examine(facts: &Facts, scope: &Scope) -> (Vec<Finding>, Vec<Problem>) {
    let mut checks = vec![coverage(facts, scope)];
    checks.extend(CHECKS.map(|check| check(facts)));
    let problems = check::problems(&checks, facts);
    let mut findings = Vec::from_iter(checks.into_iter().flat_map(Check::into_findings));
    // The checks' own words for passing speak of the whole mesh.
    let has_passed = |it: &&mut Finding| it.outcome == Outcome::Ok && it.remedy.is_none();
    for finding in findings.iter_mut().filter(has_passed) {
        "no problem was found in your namespaces".clone_into(&mut finding.message);
    }
    (findings, problems)
}

/// States what was not examined.
fn coverage(facts: &Facts, scope: &Scope) -> Check {
    let mut check = Check::new("scope");
    let remedy = "ask an administrator to run `skein doctor`";
    let names = Vec::from_iter(scope.namespaces.iter().map(String::as_str)).join(", ");
    if names.is_empty() {
        let message = "nothing was checked, because no namespace that you may read has a resource";
        check.advise(Outcome::Warning, None, message.to_owned(), remedy);
    } else {
        let message = format!(
            "only your namespaces ({names}) were checked, and not the nodes, the store, or shared \
             Listeners and Clusters"
        );
        check.advise(Outcome::Ok, None, message, remedy);
    }
    for node in facts.nodes.iter().filter(|it| it.symptoms.is_none()) {
        let message = "was not checked, because it sent no report";
        check.advise(Outcome::Warning, Some(node), message.to_owned(), remedy);
    }
    check
}
