//! The endpoints of a Cluster and the instances of a Service that get traffic, as template values.
//!
//! A field without a meaningful value is left out, so that a template that prints it fails.

use std::collections::BTreeMap;
use std::net::SocketAddr;

use cli_base::client::session::Session;
use cli_base::client::views::{ViewQuery, qualified};
use cli_base::error::CommandError;
use mesh_report::view::{EndpointState, Endpoints, Instances, ServiceInstances, ViewName};
use minijinja::Value;
use minijinja::value::Serde;
use serde::Serialize;

#[derive(Debug, PartialEq, Eq, PartialOrd, Ord, Serialize)]
struct Endpoint {
    address: String,
    #[serde(skip_serializing_if = "Option::is_none")]
    host: Option<String>,
    #[serde(skip_serializing_if = "Option::is_none")]
    port: Option<u16>,
    zone: String,
}

#[derive(Debug, PartialEq, Eq, PartialOrd, Ord, Serialize)]
struct Instance<'a> {
    name: &'a str,
    node: &'a str,
    /// Its name in the mesh. Where it listens usually has a meaning only on its node.
    host: String,
    #[serde(skip_serializing_if = "Option::is_none")]
    port: Option<u16>,
    #[serde(skip_serializing_if = "Option::is_none")]
    address: Option<String>,
    /// Where it listens, if other machines can connect to that.
    #[serde(skip_serializing_if = "Option::is_none")]
    direct_address: Option<&'a str>,
    zone: &'a str,
    weight: u32,
    labels: &'a BTreeMap<String, String>,
}

pub(super) async fn of_cluster(session: &Session, name: &str) -> Result<Value, CommandError> {
    let read = async {
        let query = query(ViewName::Endpoints, "cluster", name, session)?;
        usable_endpoints(query.send(session).await?)
    };
    let endpoints = read.await.map_err(|it| about("cluster", name, &it))?;
    Ok(Value::from(Serde(endpoints)))
}

pub(super) async fn of_service(session: &Session, name: &str) -> Result<Value, CommandError> {
    let query = query(ViewName::Instances, "service", name, session)?;
    let view = query.send::<Instances>(session).await;
    let view = view.map_err(|it| about("service", name, &it))?;
    let instances = view.services.iter().flat_map(usable_instances);
    Ok(Value::from(Serde(Vec::from_iter(instances))))
}

fn query(
    view: ViewName,
    kind: &str,
    name: &str,
    session: &Session,
) -> Result<ViewQuery, CommandError> {
    // An empty parameter would select everything.
    if name.trim().is_empty() {
        return Err(CommandError::failed(format!("the {kind}'s name is empty")));
    }
    Ok(ViewQuery::new(view)
        .with(kind, Some(qualified(name.to_owned(), session)))
        .with("limit", Some(u32::MAX)))
}

fn about(kind: &str, name: &str, error: &CommandError) -> CommandError {
    CommandError::new(error.kind, format!("{kind} `{name}`: {error}"))
}

fn usable_endpoints(view: Endpoints) -> Result<Vec<Endpoint>, CommandError> {
    if view.omitted > 0 {
        let max = view.endpoints.len();
        return Err(CommandError::failed(format!(
            "it has more than {max} endpoints"
        )));
    }
    // With a `nodes` selector, the list may have had to come from that node.
    let mut missing = view.origin.missing.iter();
    if view.endpoints.is_empty()
        && let Some(silent) = missing.find(|it| it.is_unresponsive())
    {
        let message = format!("node {} {}", silent.node, silent.reason);
        return Err(CommandError::failed(message));
    }
    let mut endpoints = Vec::new();
    for row in view.endpoints {
        let socket = row.address.parse::<SocketAddr>().ok();
        if socket.is_none() && !row.address.starts_with("unix:") {
            return Err(CommandError::failed("it is a Service; use service(NAME)"));
        }
        if matches!(row.state, EndpointState::Healthy | EndpointState::Unknown) {
            endpoints.push(Endpoint {
                address: row.address,
                host: socket.map(|it| it.ip().to_string()),
                port: socket.map(|it| it.port()),
                zone: row.zone,
            });
        }
    }
    endpoints.sort();
    Ok(endpoints)
}

fn usable_instances(service: &ServiceInstances) -> Vec<Instance<'_>> {
    let (namespace, name) = service.name.split_once('/').unwrap_or_default();
    let port = service.ports.first().copied();
    let rows = service.instances.iter().filter(|it| it.state.is_eligible());
    let mut instances = Vec::from_iter(rows.map(|row| {
        let host = format!("{}.{name}.{namespace}.instances.skein", row.name);
        Instance {
            name: &row.name,
            node: &row.node,
            address: port.map(|port| format!("{host}:{port}")),
            host,
            port,
            direct_address: is_routable(&row.address).then_some(row.address.as_str()),
            zone: &row.zone,
            weight: row.weight,
            labels: &row.labels,
        }
    }));
    instances.sort();
    instances
}

fn is_routable(address: &str) -> bool {
    let ip = address.parse().map(|it: SocketAddr| it.ip().to_canonical());
    ip.is_ok_and(|ip| !ip.is_loopback() && !ip.is_unspecified())
}

#[cfg(test)]
mod tests {
    use serde_json::{from_value, json};

    use super::*;

    #[test]
    fn endpoints_that_get_traffic_are_listed_in_order() {
        let view = json!({ "endpoints": [
            { "address": "unix:/a", "state": "unknown" },
            { "address": "10.0.0.1:80", "state": "ejected" },
            { "address": "10.0.0.2:80", "state": "unhealthy" },
            { "address": "[fd00::1]:80", "state": "healthy", "zone": "a" },
        ]});
        let expected = json!([
            { "address": "[fd00::1]:80", "host": "fd00::1", "port": 80, "zone": "a" },
            { "address": "unix:/a", "zone": "" },
        ]);
        let endpoints = usable_endpoints(from_value(view).unwrap()).unwrap();
        assert_eq!(json!(endpoints), expected);
    }

    #[test]
    fn an_incomplete_list_is_an_error() {
        let list = |view| usable_endpoints(from_value(view).unwrap());
        let without = |reason: &str| json!({ "origin": { "missing": [{ "reason": reason }] } });
        assert!(list(json!({ "omitted": 1 })).is_err());
        assert!(list(without("did not respond in time")).is_err());
        assert!(list(without("is down")).is_ok());
        // Only 0.6 sends the text alone.
        for (reason, unresponsive) in [("reworded", true), ("did not respond in time", false)] {
            let node = json!({ "reason": reason, "unresponsive": unresponsive });
            let listed = list(json!({ "origin": { "missing": [node] } }));
            assert_eq!(listed.is_err(), unresponsive);
        }
    }

    #[test]
    fn an_address_that_is_local_to_a_node_is_not_routable() {
        for local in ["127.0.0.1:80", "[::]:80", "isolated:80", "unix:/a"] {
            assert!(!is_routable(local), "{local}");
        }
        assert!(is_routable("10.0.0.1:80"));
    }
}
