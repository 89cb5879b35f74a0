//! The one function that finds problems, and the checks of `skein doctor` that it consists of.

mod can_stop;
mod certificates;
mod check;
mod clients;
mod config;
mod documents;
mod down_endpoints;
mod error_rate;
mod facts;
mod instances;
mod links;
mod logins;
mod namespaces;
mod nodes;
mod ports;
mod settings;
mod sites;
mod storage;
mod store;
mod team;
mod traffic;
mod xds;

pub use self::can_stop::examine_stop;
use self::check::Check;
pub use self::facts::{Facts, NodeFacts, NodeRole, Probe, Refusal, SettingsFacts};
pub use self::ports::{blocked_servers, mark_refusing_nodes_down, plan_dials};
use crate::problem::Problem;
use crate::scope::Scope;
use crate::view::Finding;

/// The nodes that can run a check. An agent knows only itself.
#[derive(Clone, Copy, PartialEq, Eq)]
enum RunBy {
    Servers,
    All,
}

/// One check, and the nodes that run it.
type Entry = (fn(&Facts) -> Check, RunBy);

const CHECKS: &[Entry] = &[
    (store::quorum, RunBy::Servers),
    (store::servers, RunBy::Servers),
    (clients::check, RunBy::Servers),
    (documents::check, RunBy::Servers),
    (sites::check, RunBy::Servers),
    (nodes::check, RunBy::All),
    (ports::check, RunBy::Servers),
    (config::check, RunBy::All),
    (config::rollouts, RunBy::Servers),
    (traffic::check, RunBy::All),
    (nodes::versions, RunBy::Servers),
    (config::defaults, RunBy::Servers),
    (namespaces::check, RunBy::Servers),
    (nodes::clocks, RunBy::Servers),
    (store::fsync, RunBy::Servers),
    (storage::disks, RunBy::All),
    (storage::logs, RunBy::All),
    (storage::backups, RunBy::Servers),
    (links::check, RunBy::Servers),
    (certificates::check, RunBy::All),
    (instances::hosts, RunBy::All),
    (instances::check, RunBy::Servers),
    (logins::check, RunBy::All),
    (settings::check, RunBy::Servers),
    (xds::check, RunBy::Servers),
];

/// The result of all checks.
#[derive(Debug)]
pub struct Examination {
    /// For each check, what it found or that it passed.
    pub findings: Vec<Finding>,
    /// The problems, worst first.
    pub problems: Vec<Problem>,
}

/// Runs all checks.
pub fn examine(facts: &Facts) -> Examination {
    let checks = CHECKS
        .iter()
        .filter(|it| it.1 == RunBy::All || !facts.is_agent);
    let checks = Vec::from_iter(checks.map(|(check, _)| check(facts)));
    Examination {
        problems: check::problems(&checks, facts),
        findings: checks.into_iter().flat_map(Check::into_findings).collect(),
    }
}

/// Runs the checks that judge resources, on facts that are limited to `scope`.
pub fn examine_team(facts: &Facts, scope: &Scope) -> Examination {
    let (findings, problems) = team::examine(facts, scope);
    Examination { findings, problems }
}

#[cfg(test)]
mod port_tests;
#[cfg(test)]
mod problem_tests;
#[cfg(test)]
mod recovery_tests;
#[cfg(test)]
mod tests;
#[cfg(test)]
mod voter_tests;
