//! Endpoint assignments (EDS).

use std::collections::{BTreeMap, BTreeSet};

use proxy_config::compiled::{Cluster, Endpoint};
use serde_json::{Value, json};

use crate::context::Flavor;
use crate::json::{socket_address, subset_metadata};
use crate::resource::{Resource, ResourceType};
use crate::wire;

/// The highest priority level that Envoy accepts.
const PRIORITY_MAX: usize = 128;

/// Whether an endpoint should get traffic.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Health {
    /// It gets traffic.
    Healthy,
    /// It gets traffic only in panic mode.
    Unhealthy,
    /// It gets no new traffic.
    Draining,
}

/// The endpoints of `cluster` for a client in `zone`.
pub fn endpoints<'a>(
    flavor: Flavor,
    cluster: &Cluster,
    zone: Option<&str>,
    members: impl IntoIterator<Item = (&'a Endpoint, Health)>,
) -> Resource {
    let mut seen = BTreeSet::new();
    let mut members: Vec<_> = members
        .into_iter()
        .filter(|(endpoint, _)| flavor == Flavor::Envoy || endpoint.socket.is_none())
        // gRPC rejects an assignment that lists an address twice.
        .filter(|(endpoint, _)| seen.insert(endpoint.address))
        .map(|(endpoint, health)| Member::new(endpoint, Some(health)))
        .collect();
    // Nodes may discover endpoints in different orders.
    members.sort_by_key(|member| member.endpoint.address);
    if flavor == Flavor::Grpc {
        apply_panic_mode(&mut members, cluster.panic_threshold);
    }
    let assignment = assignment(flavor, cluster, zone, &members);
    wire::encode(ResourceType::Endpoints, &assignment)
        .expect("an assignment has the same fields for every config")
}

/// An endpoint with Envoy's form of its address.
pub(crate) struct Member<'a> {
    pub(crate) endpoint: &'a Endpoint,
    pub(crate) address: Value,
    /// `None` leaves it to Envoy's own health checks.
    pub(crate) health: Option<Health>,
    /// The port of those checks, if it is not that of the endpoint.
    pub(crate) probe_port: Option<u16>,
}

impl<'a> Member<'a> {
    pub(crate) fn new(endpoint: &'a Endpoint, health: Option<Health>) -> Self {
        let address = match &endpoint.socket {
            Some(path) => json!({"pipe": {"path": &**path}}),
            None => socket_address(endpoint.address),
        };
        Self {
            endpoint,
            address,
            health,
            probe_port: None,
        }
    }

    fn to_json(&self) -> Value {
        let Endpoint {
            address: _,
            socket: _,
            weight,
            zone: _,
            priority: _,
            labels,
            hostname,
            source: _,
            instance: _,
        } = self.endpoint;
        json!({
            "endpoint": {
                "address": self.address,
                "hostname": hostname.as_deref(),
                "health_check_config": self.probe_port.map(|port| json!({"port_value": port})),
            },
            "health_status": self.health.map(|health| match health {
                Health::Healthy => "HEALTHY",
                Health::Unhealthy => "UNHEALTHY",
                Health::Draining => "DRAINING",
            }),
            "load_balancing_weight": (*weight != 1).then_some(weight),
            "metadata": (!labels.is_empty()).then(|| subset_metadata(labels)),
        })
    }
}

#[derive(PartialEq, Eq, PartialOrd, Ord)]
struct Locality<'a> {
    level: Level,
    zone: Option<&'a str>,
    /// gRPC's round robin ignores the weights of endpoints, but not those of localities.
    weight: Option<u32>,
}

#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
struct Level {
    priority: u32,
    is_remote: bool,
}

/// A `ClusterLoadAssignment`.
pub(crate) fn assignment(
    flavor: Flavor,
    cluster: &Cluster,
    zone: Option<&str>,
    members: &[Member<'_>],
) -> Value {
    let preferred = zone.filter(|_| cluster.prefer_zone);
    let mut localities: BTreeMap<_, Vec<_>> = BTreeMap::new();
    for member in members {
        let zone = member.endpoint.zone.as_deref();
        let level = Level {
            priority: member.endpoint.priority,
            is_remote: preferred.is_some() && zone != preferred,
        };
        let weight = (flavor == Flavor::Grpc).then_some(member.endpoint.weight);
        let locality = Locality {
            level,
            zone,
            weight,
        };
        localities.entry(locality).or_default().push(member);
    }
    // Clients require priorities without gaps.
    let levels: BTreeSet<_> = localities.keys().map(|locality| locality.level).collect();
    let groups = localities.iter().map(|(locality, members)| {
        let priority = levels.range(..locality.level).count().min(PRIORITY_MAX);
        let is_healthy = |member: &&&Member<'_>| member.health == Some(Health::Healthy);
        let healthy = members.iter().filter(is_healthy).count().max(1) as u64;
        let name = json!({
            "zone": locality.zone,
            "sub_zone": locality.weight.map(|weight| format!("weight-{weight}")),
        });
        json!({
            "locality": (locality.zone.is_some() || locality.weight.is_some()).then_some(name),
            "priority": (priority > 0).then_some(priority),
            "load_balancing_weight": locality.weight.map(|weight| u64::from(weight) * healthy),
            "lb_endpoints": members.iter().map(|member| member.to_json()).collect::<Value>(),
        })
    });
    json!({
        "cluster_name": &*cluster.key,
        "endpoints": groups.collect::<Value>(),
        "policy": {"overprovisioning_factor": cluster.overprovisioning_factor},
    })
}

/// gRPC has no panic mode of its own.
fn apply_panic_mode(members: &mut [Member<'_>], threshold: u8) {
    let count = |health| {
        members
            .iter()
            .filter(|it| it.health == Some(health))
            .count()
    };
    let (healthy, unhealthy) = (count(Health::Healthy), count(Health::Unhealthy));
    let panics = match threshold {
        Cluster::PANIC_WHEN_NONE_HEALTHY => healthy == 0,
        _ => healthy * 100 < (healthy + unhealthy) * usize::from(threshold),
    };
    if panics {
        for member in members {
            if member.health == Some(Health::Unhealthy) {
                member.health = Some(Health::Healthy);
            }
        }
    }
}
