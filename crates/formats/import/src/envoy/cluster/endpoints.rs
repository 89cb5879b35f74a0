//! A cluster's endpoints: static, from DNS, from an EDS file, or from the command line.

use std::collections::{BTreeMap, BTreeSet};

use proxy_config::{Address, Name};
use serde_json::{Map, Value, json};

use super::discovery;
use crate::envoy::address::SocketAddress;
use crate::envoy::context::Context;
use crate::envoy::read::{Lost, Read, compact, lost, parses};
use crate::field::Field;
use crate::finding::Impact::{Behavior, Routing, Telemetry};

const PRIORITY_MAX: u64 = 127;
/// The weight of a locality with the weight 1, which its endpoints divide among them. It is
/// divisible by 1 to 10, so that the shares of small localities are exact.
const LOCALITY_WEIGHT: u64 = 2520;
/// Larger weights are scaled down to this.
const WEIGHT_MAX: u64 = 1_000_000;

pub(super) struct Endpoint<'a> {
    address: String,
    weight: u64,
    zone: Option<&'a str>,
    priority: u64,
    labels: Map<String, Value>,
}

#[derive(Default)]
pub(super) struct Endpoints<'a> {
    pub(super) list: Vec<Endpoint<'a>>,
    pub(super) overprovisioning_factor: Option<u64>,
    /// Whether some endpoint has its health checked at another address.
    has_health_address: bool,
    /// Whether some endpoint has its health checked on another port.
    has_health_port: bool,
    /// The ports that are checked; 0 for a Unix socket.
    checked_ports: BTreeSet<u64>,
    /// The host that an endpoint asks for in health checks.
    pub(super) health_host: Option<&'a str>,
}

impl<'a> Endpoints<'a> {
    /// The endpoints of the cluster `name`. Reports it if they are missing.
    pub(super) fn of(name: &'a str, cluster: Field<'a>, cx: &mut Context<'a, '_>) -> Self {
        let eds = cluster.get("eds_cluster_config");
        let service = eds
            .and_then(|it| it.text_of("service_name"))
            .filter(|it| !it.is_empty());
        eds.into_iter().for_each(|it| it.same_all(&["eds_config"]));
        let is_supported = discovery::check(cluster).is_ok();
        let endpoints = Self::find(name, service.unwrap_or(name), Some(cluster), cx);
        if !is_supported {
            return Self::default();
        }
        if endpoints.list.is_empty() {
            // Envoy configs use a cluster with an empty assignment to refuse traffic.
            let is_deliberate = cluster.has("load_assignment") && eds.is_none();
            let source = if eds.is_some() {
                "its EDS file, or "
            } else {
                ""
            };
            let consequence = format!(
                "the cluster has no endpoints, so its requests fail until one is registered; pass \
                 {source}`--cluster-endpoint {name}=HOST:PORT`"
            );
            cluster.differs(if is_deliberate { Behavior } else { Routing }, &consequence);
        }
        endpoints
    }

    /// Collects the endpoints from `cluster`, the assignment for `service`, and the command line.
    pub(super) fn find(
        name: &str,
        service: &str,
        cluster: Option<Field<'a>>,
        cx: &mut Context<'a, '_>,
    ) -> Self {
        let mut endpoints = Self::default();
        let inline = cluster.and_then(|it| it.get("load_assignment"));
        if let Some(assignment) = inline.or_else(|| cx.assignments.get(service)) {
            endpoints.add_assignment(assignment, cluster.is_some_and(weighs_localities));
        }
        for host in cluster
            .filter(|_| inline.is_none())
            .into_iter()
            .flat_map(|it| it.list("hosts"))
        {
            endpoints.list.extend(address(host).map(Endpoint::new));
        }
        let supplied = cx
            .options
            .cluster_endpoints
            .iter()
            .filter(|(cluster, _)| cluster == name);
        endpoints
            .list
            .extend(supplied.map(|(_, address)| Endpoint::new(address.clone())));
        endpoints.merge_duplicates();
        endpoints
    }

    fn add_assignment(&mut self, assignment: Field<'a>, weighs_localities: bool) {
        assignment.same_all(&["cluster_name"]);
        assignment.drop_all(&[
            (
                "policy.drop_overloads",
                Routing,
                "no requests are dropped; use a `fault` filter",
            ),
            (
                "policy.endpoint_stale_after",
                Behavior,
                "endpoints do not expire",
            ),
            (
                "policy.weighted_priority_health",
                Behavior,
                "health is counted by endpoint",
            ),
        ]);
        let factor = assignment.at("policy.overprovisioning_factor");
        if let Some((field, value)) = factor.and_then(|it| Some((it, it.number()?))) {
            if !(100..=1000).contains(&value) {
                field.differs(Behavior, "the nearest value from 100 to 1000 is used");
            }
            self.overprovisioning_factor = Some(value.clamp(100, 1000)).filter(|it| *it != 140);
        }
        for locality in assignment.list("endpoints") {
            self.add_locality(locality, weighs_localities);
        }
        if weighs_localities {
            self.reduce_weights();
        }
    }

    fn add_locality(&mut self, locality: Field<'a>, is_weighted: bool) {
        locality.same_all(&["proximity", "metadata"]);
        let place = locality.get("locality");
        let zone = place
            .and_then(|it| it.text_of("zone"))
            .filter(|it| parses::<Name>(it));
        if let Some(place) = place {
            place.drop_each(
                &["region", "sub_zone"],
                Behavior,
                "an endpoint has only a zone",
            );
        }
        let priority = locality
            .number_of("priority")
            .unwrap_or(0)
            .min(PRIORITY_MAX);
        let weight = locality.number_of("load_balancing_weight").unwrap_or(0);
        if is_weighted && weight == 0 {
            return locality.dropped(
                Behavior,
                "Envoy sends nothing to a locality without a weight",
            );
        }
        let listed = locality.list("lb_endpoints").into_iter();
        let mut found: Vec<_> = listed.filter_map(|it| self.endpoint(it)).collect();
        let total: u128 = found.iter().map(|it| u128::from(it.weight)).sum();
        for endpoint in &mut found {
            (endpoint.zone, endpoint.priority) = (zone, priority);
            if is_weighted {
                let whole = u128::from(weight.min(u32::MAX.into()) * LOCALITY_WEIGHT);
                endpoint.weight = ((whole * u128::from(endpoint.weight) / total) as u64).max(1);
            }
        }
        self.list.append(&mut found);
    }

    /// Converts an `LbEndpoint`.
    fn endpoint(&mut self, field: Field<'a>) -> Option<Endpoint<'a>> {
        match field.keyword_of("health_status").as_deref() {
            None | Some("UNKNOWN" | "HEALTHY") => {}
            Some("DEGRADED") => {
                field.drop_each(&["health_status"], Behavior, "it counts as healthy")
            }
            Some(_) => {
                field.dropped(
                    Behavior,
                    "the endpoint is marked as not healthy, so it is left out",
                );
                return None;
            }
        }
        let weight = field.number_of("load_balancing_weight").unwrap_or(1);
        let labels = field.get("metadata").map(labels).unwrap_or_default();
        let endpoint = field.get("endpoint")?;
        endpoint.drop_all(&[
            (
                "additional_addresses",
                Behavior,
                "only the first address is used",
            ),
            (
                "observability_name",
                Telemetry,
                "an endpoint is known by its address",
            ),
        ]);
        let address = address(endpoint.get("address")?).ok();
        let (host, port) = address
            .as_deref()
            .and_then(|it| it.rsplit_once(':'))
            .unwrap_or_default();
        if endpoint
            .text_of("hostname")
            .is_some_and(|name| name != host)
        {
            let consequence = "host rewrites and SNI use the name in the address, if it has one";
            endpoint.drop_each(&["hostname"], Behavior, consequence);
        }
        let mut checked_port = port.parse().unwrap_or(0);
        if let Some(check) = endpoint.get("health_check_config") {
            self.health_host = check.text_of("hostname").or(self.health_host);
            check.drop_flag(
                "disable_active_health_check",
                true,
                Routing,
                "every endpoint is checked",
            );
            let other = check
                .number_of("port_value")
                .filter(|it| *it != 0 && it.to_string() != port);
            checked_port = other.unwrap_or(checked_port);
            self.has_health_port |= other.is_some();
            self.has_health_address |= check.has("address");
            check.same_all(&["address"]);
        }
        self.checked_ports.insert(checked_port);
        Some(Endpoint {
            weight: weight.clamp(1, u32::MAX.into()),
            labels,
            ..Endpoint::new(address?)
        })
    }

    /// Divides the weights of each priority by their greatest common divisor.
    fn reduce_weights(&mut self) {
        let mut divisors = BTreeMap::<u64, u64>::new();
        for endpoint in &self.list {
            let divisor = divisors.entry(endpoint.priority).or_default();
            let mut rest = endpoint.weight;
            while rest != 0 {
                (*divisor, rest) = (rest, *divisor % rest);
            }
        }
        for endpoint in &mut self.list {
            endpoint.weight /= divisors[&endpoint.priority];
        }
        let scale = self
            .list
            .iter()
            .map(|it| it.weight.div_ceil(WEIGHT_MAX))
            .max()
            .unwrap_or(1);
        self.list
            .iter_mut()
            .for_each(|it| it.weight = it.weight.div_ceil(scale));
    }

    /// An address may be listed only once. Its entries of the best priority add up.
    fn merge_duplicates(&mut self) {
        let mut positions = BTreeMap::new();
        for endpoint in std::mem::take(&mut self.list) {
            let position = *positions
                .entry(endpoint.address.clone())
                .or_insert(self.list.len());
            match self.list.get_mut(position) {
                None => self.list.push(endpoint),
                Some(first) if endpoint.priority < first.priority => *first = endpoint,
                Some(first) if endpoint.priority == first.priority => {
                    first.weight += endpoint.weight
                }
                Some(_) => {}
            }
        }
    }

    /// The `port` of the probe for `check`, if it needs one.
    pub(super) fn probe_port(&self, check: Field<'_>) -> Result<Option<u16>, Lost> {
        let has_socket = self.list.iter().any(|it| it.address.starts_with("unix:"));
        let port = self
            .checked_ports
            .first()
            .filter(|_| self.checked_ports.len() == 1 && !has_socket);
        let port = port.and_then(|it| u16::try_from(*it).ok());
        if self.has_health_address
            || check.has("alt_port")
            || (self.has_health_port && port.is_none())
        {
            let consequence = "Skein checks each endpoint at its own IP address and on one common port, \
                               so the check only connects to the endpoint; adapt the `probe`";
            return Err(lost(check, Routing, consequence));
        }
        Ok(port.filter(|_| self.has_health_port))
    }

    /// The name or IP address of each endpoint.
    pub(super) fn hosts(&self) -> impl Iterator<Item = &str> {
        let parts = self
            .list
            .iter()
            .filter_map(|it| it.address.rsplit_once(':'));
        parts.map(|(host, _)| host.trim_matches(['[', ']']))
    }

    pub(super) fn to_value(&self) -> Vec<Value> {
        self.list.iter().map(Endpoint::to_value).collect()
    }
}

impl Endpoint<'_> {
    fn new(address: String) -> Self {
        Self {
            address,
            weight: 1,
            zone: None,
            priority: 0,
            labels: Map::new(),
        }
    }

    fn to_value(&self) -> Value {
        let long = compact(json!({
            "address": self.address,
            "weight": (self.weight != 1).then_some(self.weight),
            "zone": self.zone,
            "priority": (self.priority != 0).then_some(self.priority),
            "labels": self.labels,
        }));
        match long.as_object().map(Map::len) {
            Some(1) => json!(self.address),
            _ => long,
        }
    }
}

fn weighs_localities(cluster: Field<'_>) -> bool {
    let in_policy = |policy: Field<'_>| {
        let config = policy.at("typed_extension_config.typed_config");
        config.is_some_and(|it| {
            it.at("locality_lb_config.locality_weighted_lb_config")
                .is_some()
        })
    };
    cluster
        .at("common_lb_config.locality_weighted_lb_config")
        .is_some()
        || cluster
            .list("load_balancing_policy.policies")
            .into_iter()
            .any(in_policy)
}

fn address(field: Field<'_>) -> Result<String, Lost> {
    let text = match (field.get("socket_address"), field.get("pipe")) {
        (Some(socket), _) => SocketAddress::read(socket)?.text(),
        (None, Some(pipe)) => format!("unix:{}", pipe.text_of("path").unwrap_or_default()),
        (None, None) => String::new(),
    };
    let consequence = match text.parse::<Address>() {
        Ok(_) => return Ok(text),
        // Envoy configs often name the local host this way, which Linux accepts.
        Err(_) if text.starts_with("0.0.0.0:") => {
            return Ok(text.replacen("0.0.0.0", "127.0.0.1", 1));
        }
        Err(_) => {
            "the endpoint is left out; use an IP address, a host name or a socket's absolute path"
        }
    };
    Err(lost(field, Routing, consequence))
}

/// The `envoy.lb` entries of a `Metadata`, which subsets select by.
pub(in crate::envoy) fn labels(metadata: Field<'_>) -> Map<String, Value> {
    let mut found = Map::new();
    let namespaces = metadata
        .get("filter_metadata")
        .map(Field::entries)
        .unwrap_or_default();
    for (namespace, values) in namespaces {
        if namespace == "envoy.lb" {
            found = label_map(values);
        } else {
            values.dropped(Telemetry, "only the metadata `envoy.lb` is kept, as labels");
        }
    }
    found
}

/// Converts a `Struct` whose values are scalars.
pub(super) fn label_map(values: Field<'_>) -> Map<String, Value> {
    let mut labels = Map::new();
    for (name, value) in values.entries() {
        if value.peek_text().is_some() {
            labels.insert(name.to_owned(), json!(value.text()));
        } else {
            value.dropped(
                Routing,
                "a label is a single value, so no subset selects by this one",
            );
        }
    }
    labels
}
