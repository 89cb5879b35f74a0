//! Whether the quorum, every service and every cluster survive without one node and its machine.
//! Only nodes that have just responded count as survivors.

use std::collections::BTreeSet;

use super::check::Check;
use super::facts::{Facts, NodeFacts};
use super::ports;
use crate::problem::resource_subject;
use crate::report::{DialTarget, Port};
use crate::view::{Finding, InstanceHealth, InstanceRow, Outcome, ServiceInstances};

/// Runs the checks for stopping the node `name`. It can stop unless one of them fails.
pub fn examine_stop(facts: &Facts, services: &[ServiceInstances], name: &str) -> Vec<Finding> {
    let stop = Stop {
        facts,
        dials: ports::results(&facts.nodes),
        name,
    };
    [stop.quorum(), stop.services(services), stop.clusters()]
        .map(Check::into_findings)
        .concat()
}

struct Stop<'a> {
    facts: &'a Facts,
    dials: ports::Results<'a>,
    name: &'a str,
}

impl Stop<'_> {
    fn quorum(&self) -> Check {
        let (mut check, facts, name) = (Check::new("quorum"), self.facts, self.name);
        let voters = facts.voter_states();
        let others = || voters.iter().filter(|(node, _)| node.name != name);
        let faulty = others().filter(|(_, state)| state.is_faulty());
        let problems =
            Vec::from_iter(faulty.map(|(node, state)| format!("; {}: {state}", node.name)));
        let left = others().filter(|(_, state)| state.is_working()).count();
        let needed = facts.voters / 2 + 1;
        let summary = format!(
            "healthy voters without {name}: {left} of {}, and the quorum is {needed}",
            facts.voters
        );
        let mut fail = |message, remedy| _ = check.advise(Outcome::Failure, None, message, remedy);
        if !facts.has_quorum {
            let message = format!(
                "{} reaches no quorum, so its view is outdated",
                facts.measured_from
            );
            fail(message, "run `skein doctor`, or ask another server");
        } else if facts.is_changing_voters {
            fail("the voters are being changed".to_owned(), "try again");
        } else if voters.iter().all(|(node, _)| node.name != name) {
            return check.finish(format!("{name} is not a voter"));
        } else if left < needed {
            let remedy = match problems.is_empty() {
                true => "add servers, or accept that writes fail while it is stopped",
                false => "wait for these voters, or repair them; see `skein doctor`",
            };
            fail(summary.clone() + &problems.concat(), remedy);
        }
        check.finish(summary)
    }

    fn services(&self, services: &[ServiceInstances]) -> Check {
        let (mut check, name) = (Check::new("services"), self.name);
        let is_here = |it: &InstanceRow| it.node == name;
        let hosted = || {
            services
                .iter()
                .filter(|it| it.instances.iter().any(is_here))
        };
        for service in hosted() {
            let others = service.instances.iter().filter(|it| !is_here(it));
            let problems: Option<Vec<_>> = others.map(|it| self.instance_problem(it)).collect();
            let Some(problems) = problems else { continue };
            let mut message = format!("{} has no working instance without {name}", service.name);
            message.extend(problems.into_iter().take(3));
            let remedy = "start or repair an instance on another node; see `skein services`";
            check.advise(Outcome::Failure, None, message, remedy);
        }
        check.finish(match hosted().count() {
            0 => format!("{name} runs no service instance"),
            count => {
                format!("each service on {name} has a working instance elsewhere ({count} checked)")
            }
        })
    }

    /// Each remaining node judges for itself, because routes, names and health differ between nodes.
    fn clusters(&self) -> Check {
        let (mut check, name) = (Check::new("clusters"), self.name);
        let others = || self.facts.live_nodes().filter(|it| it.name != name);
        let reports = Vec::from_iter(others().filter_map(|it| it.stranded_clusters.as_ref()));
        for cluster in BTreeSet::from_iter(reports.iter().copied().flatten()) {
            let subject = resource_subject(&format!("Cluster/{cluster}"));
            let message = format!("{subject} has its last healthy endpoint on {name}'s machine");
            let remedy = "add or repair an endpoint on another machine; see `skein endpoints`; \
                          if you restart only the node, the endpoint stays reachable";
            check.advise(Outcome::Failure, None, message, remedy);
        }
        let mut summary = format!("no Cluster in use depends on {name}'s machine");
        let (checked, all) = (reports.len(), others().count());
        if checked < all {
            summary += &format!(" (checked on {checked} of {all} other nodes)");
        }
        check.finish(summary)
    }

    fn instance_problem(&self, instance: &InstanceRow) -> Option<String> {
        let host = self.facts.live_nodes().find(|it| it.name == instance.node);
        let problem = match host {
            None => "it is down".to_owned(),
            Some(_) if instance.state != InstanceHealth::Healthy => {
                "its instance is not known to be healthy".to_owned()
            }
            Some(host) => self.obstacle(host)?,
        };
        Some(format!("; {}: {problem}", instance.node))
    }

    /// Why the remaining nodes cannot rely on the service port of `node`.
    fn obstacle(&self, node: &NodeFacts) -> Option<String> {
        if node.probe.is_none() {
            let reason = node.missing.as_deref().unwrap_or("did not respond");
            return Some(format!("it {reason}"));
        }
        let target = DialTarget {
            port: Port::Service,
            node: node.name.clone(),
        };
        let dials = || self.dials.get(&target).into_iter().flatten();
        let mut failed = dials().filter(|(_, dial)| dial.error.is_some());
        if let Some((from, _)) = failed.find(|(from, _)| from.name != self.name) {
            return Some(format!("{} cannot reach its service port", from.name));
        }
        // The measuring node may be the only one that can dial, while the others run 0.2.
        let is_reached =
            node.name == self.facts.measured_from || dials().any(|(_, dial)| dial.error.is_none());
        (!is_reached).then(|| "no node has reached its service port".to_owned())
    }
}
