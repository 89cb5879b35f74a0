//! What the loss of each site would stop, for `status` and `doctor`. A site is a zone.

use std::collections::{BTreeMap, BTreeSet};

use serde::Serialize;

use crate::view::{InstanceHealth, ServiceInstances};

/// The subject of the status warning about an agent that can only dial out.
pub const INBOUND: &str = "inbound";
/// The subject of the warning about a node whose service port alone cannot be reached.
pub const SERVICE_PORT: &str = "service port";

/// The most Services that a sentence names.
const NAMED_MAX: usize = 8;

/// A node's part in its site.
#[derive(Debug, Clone, Copy)]
pub struct SiteNode<'a> {
    /// Its name.
    pub name: &'a str,
    /// Empty if it has none. It may then be in any site, and never counts as a survivor.
    pub zone: &'a str,
    /// Whether it counts towards the failure tolerance.
    pub is_healthy_voter: bool,
    /// Whether other sites can call its instances.
    pub is_reachable: bool,
}

/// The effect of losing one site now.
#[derive(Debug, Clone, PartialEq, Eq, Serialize)]
pub struct SiteLoss {
    /// The site.
    pub zone: String,
    /// Whether the healthy voters of the other sites are a majority.
    pub quorum_survives: bool,
    /// The Services that work, but in no other site. `None` if they could not be examined.
    pub lost_services: Option<Vec<String>>,
}

impl SiteLoss {
    /// What the loss would stop, if anything.
    pub fn problem(&self) -> Option<String> {
        let lost = self.lost_services.as_deref().unwrap_or_default();
        let (named, more) = lost.split_at(lost.len().min(NAMED_MAX));
        let mut names = named.join(", ");
        if !more.is_empty() {
            names += &format!(" and {} more", more.len());
        }
        let effect = match (self.quorum_survives, lost.is_empty()) {
            (true, true) => return None,
            (false, true) => "no quorum".to_owned(),
            (true, false) => format!("no instance of {names}"),
            (false, false) => format!("no quorum, and no instance of {names}"),
        };
        Some(format!(
            "the loss of zone {} would leave {effect}",
            self.zone
        ))
    }
}

/// The loss of each site in a mesh with this many `voters`. Empty unless there are several sites.
pub fn losses(
    nodes: &[SiteNode<'_>],
    voters: usize,
    services: Option<&[ServiceInstances]>,
) -> Vec<SiteLoss> {
    let zones = BTreeSet::from_iter(nodes.iter().map(|it| it.zone).filter(|it| !it.is_empty()));
    if zones.len() < 2 {
        return Vec::new();
    }
    let by_name = BTreeMap::from_iter(nodes.iter().map(|it| (it.name, it)));
    let loss = |zone: &str| {
        let survives = |node: &SiteNode<'_>| !node.zone.is_empty() && node.zone != zone;
        let is_lost = |service: &&ServiceInstances| {
            let healthy = service
                .instances
                .iter()
                .filter(|it| it.state == InstanceHealth::Healthy);
            let hosts = Vec::from_iter(healthy.filter_map(|it| by_name.get(it.node.as_str())));
            hosts.iter().any(|it| !survives(it))
                && !hosts.iter().any(|it| survives(it) && it.is_reachable)
        };
        let left = nodes
            .iter()
            .filter(|it| it.is_healthy_voter && survives(it));
        SiteLoss {
            zone: zone.to_owned(),
            quorum_survives: left.count() > voters / 2,
            lost_services: services.map(|all| {
                all.iter()
                    .filter(is_lost)
                    .map(|it| it.name.clone())
                    .collect()
            }),
        }
    };
    zones.into_iter().map(loss).collect()
}

/// Names the sites whose loss would stop nothing, if there are any.
pub fn summary(losses: &[SiteLoss]) -> Option<String> {
    let harmless = losses.iter().filter(|it| it.problem().is_none());
    let zones = Vec::from_iter(harmless.map(|it| it.zone.as_str())).join(", ");
    let subject = match losses.first()?.lost_services {
        Some(_) => "the quorum and every running service survive",
        None => "services were not examined; the quorum survives",
    };
    (!zones.is_empty()).then(|| format!("{subject} the loss of any one of these zones: {zones}"))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::view::InstanceRow;

    fn voters(zones: [&'static str; 3]) -> [SiteNode<'static>; 3] {
        zones.map(|zone| SiteNode {
            name: zone,
            zone,
            is_healthy_voter: true,
            is_reachable: true,
        })
    }

    fn fatal(nodes: &[SiteNode<'_>], instances: &[(&str, InstanceHealth)]) -> Vec<String> {
        let instances = instances.iter().map(|&(node, state)| InstanceRow {
            node: node.to_owned(),
            state,
            ..InstanceRow::default()
        });
        let services = [ServiceInstances {
            instances: instances.collect(),
            ..ServiceInstances::default()
        }];
        let all = losses(nodes, 3, Some(&services[..])).into_iter();
        all.filter(|it| it.problem().is_some())
            .map(|it| it.zone)
            .collect()
    }

    #[test]
    fn one_zone_or_none_is_not_examined() {
        for zones in [["a"; 3], [""; 3], ["a", "", ""]] {
            assert!(losses(&voters(zones), 3, None).is_empty());
        }
    }

    #[test]
    fn the_quorum_needs_healthy_voters_that_are_known_to_be_elsewhere() {
        let mut nodes = voters(["a", "b", "c"]);
        assert!(fatal(&nodes, &[]).is_empty());
        nodes[2].is_healthy_voter = false;
        assert_eq!(fatal(&nodes, &[]), ["a", "b"]);
        assert_eq!(fatal(&voters(["a", "a", "b"]), &[]), ["a"]);
        assert_eq!(fatal(&voters(["a", "b", ""]), &[]), ["a", "b"]);
    }

    #[test]
    fn a_service_needs_a_healthy_and_reachable_instance_elsewhere() {
        use InstanceHealth::{Healthy, Unknown};
        let (mut nodes, both) = (voters(["a", "b", "c"]), [("a", Healthy), ("b", Healthy)]);
        assert!(fatal(&nodes, &both).is_empty());
        assert_eq!(fatal(&nodes, &[("a", Healthy), ("b", Unknown)]), ["a"]);
        nodes[1].is_reachable = false;
        assert_eq!(fatal(&nodes, &both), ["a"]);
    }
}
