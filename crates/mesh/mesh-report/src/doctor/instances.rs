//! The checks of Services' instances and their hosts. They yield nothing without a problem.

use super::check::Check;
use super::facts::Facts;
use crate::cause::Cause;
use crate::problem::Code;
use crate::view::{InstanceHealth, Outcome, ProbeRow, ServiceInstances};

pub(super) fn check(facts: &Facts) -> Check {
    let mut check = Check::new("instances");
    let down = facts.services.iter().filter(|it| is_down(it));
    for service in down.filter(|it| !is_restarting(it)) {
        let name = service
            .name
            .strip_prefix("default/")
            .unwrap_or(&service.name);
        let mut message = format!("no instance of {name} is healthy");
        let failed = service.probes.iter().find(|it| it.report.failure.is_some());
        if let Some(failure) = failed.and_then(ProbeRow::failure) {
            message += &format!(": {failure}");
        }
        let cause = failed.and_then(|it| it.report.cause);
        let remedy = cause.map_or("check the application and its probe", Cause::remedy);
        let remedy = format!("{remedy}; see `skein services {name}`");
        let found = check.add(
            Code::NoHealthyEndpoint,
            Outcome::Failure,
            None,
            message,
            &remedy,
        );
        found
            .about(format!("Service/{name}"))
            .related
            .push(format!("Settings/{name}"));
    }
    check
}

pub(super) fn hosts(facts: &Facts) -> Check {
    let mut check = Check::new("services");
    for node in &facts.nodes {
        for problem in &node.service_problems {
            let remedy = "see the node's log and docs/services/services.md; the node keeps trying";
            let (problem, remedy) = problem.split_once("; ").unwrap_or((problem, remedy));
            check.warn(Code::ServiceHostFailing, node, problem.to_owned(), remedy);
        }
    }
    check
}

/// Whether an instance is being restarted on purpose, and all the others are healthy.
pub(super) fn is_restarting(service: &ServiceInstances) -> bool {
    let reports = service.holders.iter().flatten().map(|it| &it.report);
    let (restarting, others): (Vec<_>, Vec<_>) =
        reports.partition(|it| it.is_restarting && !it.has_exited);
    !restarting.is_empty() && others.iter().all(|it| it.is_healthy)
}

/// A healthy worker serves no calls, so workers count only if no instance listens.
pub(super) fn is_down(service: &ServiceInstances) -> bool {
    if service.instances.is_empty() && service.probes.is_empty() {
        let holders = service.holders.as_deref().unwrap_or_default();
        return !holders.is_empty() && holders.iter().all(|it| !it.report.is_healthy);
    }
    let states = || service.instances.iter().map(|it| it.state);
    let probes = || service.probes.iter().map(|it| &it.report);
    let has_healthy = states().any(InstanceHealth::is_eligible) || probes().any(|it| it.is_healthy);
    let has_unhealthy = states().any(|it| it == InstanceHealth::Unhealthy)
        || probes().any(|it| it.failure.is_some());
    has_unhealthy && !has_healthy
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn a_restart_explains_only_the_instances_that_are_restarting() {
        let (restarting, healthy) = (json!({"is_restarting": true}), json!({"is_healthy": true}));
        for (holders, expected) in [
            (json!([restarting]), true),
            (json!([restarting, healthy]), true),
            (json!([restarting, {"is_healthy": false}]), false),
            (json!([healthy]), false),
        ] {
            let service = serde_json::from_value(json!({ "holders": holders })).unwrap();
            assert_eq!(is_restarting(&service), expected, "{holders}");
        }
    }
}
