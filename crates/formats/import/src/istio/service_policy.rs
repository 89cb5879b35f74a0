//! Applies the traffic policies of a Service's ports to that Service, whose ports share settings.

use serde_json::{Value, json};

use super::protocols;
use super::traffic_policy::Policy;
use crate::field::Field;
use crate::finding::Impact::Behavior;
use crate::kubernetes::read::Map;
use crate::kubernetes::service::{Protocol, Service};

/// Decides the protocols and the settings. `policies` has one entry for each port.
pub(super) fn apply(service: &mut Service<'_>, policies: &[Policy<'_>]) {
    service.settings = policies[0].service_settings();
    let (first, mut chosen) = (service.ports[0].dialled(), Vec::new());
    for (port, policy) in service.ports.iter_mut().zip(policies) {
        let protocol = protocols::choose(service.origin, port, policy);
        chosen.push(*port.protocol.insert(protocol));
        if policy.service_settings() != service.settings {
            let text = format!(
                "the ports of a Service share their settings, so {} gets those of {first}",
                port.dialled()
            );
            policy
                .sections()
                .next()
                .unwrap_or(service.origin)
                .differs(Behavior, &text);
        }
    }
    if let Some(field) = policies[0].max_connections()
        && let Some(Value::Object(limits)) = service.settings.get_mut("limits")
    {
        convert_connections(field, &chosen, limits);
    }
    service.settings.retain(|_, value| *value != json!({}));
}

/// Istio limits the connections to instances, and a Service's `connections` those between nodes.
fn convert_connections(field: Field<'_>, protocols: &[Protocol], limits: &mut Map) {
    let Some(max) = limits.get("connections").and_then(Value::as_u64) else {
        return;
    };
    limits.retain(|name, _| name != "connections");
    if protocols.contains(&Protocol::Tcp) {
        limits.insert("tunnels".into(), json!(max));
    }
    let text = if protocols.contains(&Protocol::Http2) {
        "HTTP/2 calls share connections, so this limits no requests; set `http2MaxRequests`"
    } else if protocols.contains(&Protocol::Http) {
        let requests = limits.get("requests").and_then(Value::as_u64);
        limits.insert("requests".into(), json!(requests.unwrap_or(max).min(max)));
        "this becomes `limits.requests`, for all callers on a node together; further requests get \
         a 503 instead of waiting"
    } else {
        "this becomes `limits.tunnels`, for all callers on a node together"
    };
    field.differs(Behavior, text);
}
