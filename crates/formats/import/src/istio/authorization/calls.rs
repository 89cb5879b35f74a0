//! The rules of an Authorization, which decide the calls between Services.

use std::collections::BTreeSet;

use proxy_config::{Name, PathText};
use serde_json::{Value, json};

use super::rules::{Condition, Dialect, Effect, method, only};
use crate::finding::Impact::{Behavior, Routing, Security};
use crate::istio::host::ROOT_NAMESPACE;
use crate::kubernetes::builder::Builder;
use crate::kubernetes::object::Id;
use crate::kubernetes::read::Map;
use crate::value::unique;

const EDGE: &str = "edge";

pub(super) struct Calls<'a, 'b> {
    pub(super) builder: &'b mut Builder<'a>,
    /// The namespace of the Authorization.
    pub(super) namespace: &'b str,
    /// The Kubernetes Service that is called, or `None` for all of the namespace.
    pub(super) service: Option<Id>,
    /// The first trust domain other than `cluster.local`, which is taken to be the mesh's own.
    pub(super) trust_domain: &'b mut Option<&'a str>,
}

impl<'a> Dialect<'a> for Calls<'a, '_> {
    fn value(
        &mut self,
        condition: &Condition<'a>,
        value: &'a str,
        effect: Effect,
    ) -> Result<Map, String> {
        let callers = match condition.attribute {
            "request.method" => return method(value),
            "request.path" => return path(condition, value, effect),
            "destination.port" => return self.ports(condition, effect),
            // Every caller has an identity.
            "source.principal" | "source.namespace" | "source.trustDomain" if value == "*" => {
                return Ok(Map::new());
            }
            "source.principal" => self.principal(condition, value, effect)?,
            "source.namespace" => namespace(value)?,
            "source.serviceAccount" => {
                let (namespace, name) = value.split_once('/').unwrap_or((self.namespace, value));
                self.account(condition, &Id::new(namespace, name), effect)?
            }
            _ => {
                return Err(
                    "an Authorization matches only on the caller, port, method and path".into(),
                );
            }
        };
        Ok(only("from", json!(callers)))
    }

    fn negation(&mut self, condition: &Condition<'a>, effect: Effect) -> Result<Map, String> {
        match condition.attribute {
            "destination.port" => self.ports(condition, effect),
            // This is how Istio's policies single out plaintext callers, of which there are none.
            "source.principal" | "source.namespace" if condition.values.contains(&"*") => {
                Ok(only("from", json!([])))
            }
            _ => Err("an Authorization has no negated conditions".into()),
        }
    }

    fn combine(&self, rule: &mut Map, other: &Map) -> Option<bool> {
        let has_path = |rule: &Map| rule.contains_key("path") || rule.contains_key("path_prefix");
        if has_path(rule) && has_path(other) {
            return None;
        }
        for (key, value) in other {
            let both = match (rule.get(key), value) {
                (Some(Value::Array(a)), Value::Array(b)) => json!(self.common(a, b)),
                _ => value.clone(),
            };
            if both.as_array().is_some_and(Vec::is_empty) {
                return Some(false);
            }
            rule.insert(key.clone(), both);
        }
        Some(true)
    }
}

impl<'a> Calls<'a, '_> {
    /// Istio names the ports of the pods, and Skein those that callers dial.
    fn ports(&self, condition: &Condition<'a>, effect: Effect) -> Result<Map, String> {
        const UNKNOWN: &str = "the input does not have the ports of each Service and its pods";
        let listed: Result<Vec<u16>, _> = condition.values.iter().map(|it| it.parse()).collect();
        let listed = listed.map_err(|_| "a port is not a number")?;
        let services = self.builder.services.iter().filter(|(id, _)| {
            id.namespace == self.namespace && self.service.as_ref().is_none_or(|it| it == *id)
        });
        let (mut matching, mut others) = (BTreeSet::new(), BTreeSet::new());
        for port in services.flat_map(|(_, service)| &service.ports) {
            match listed.contains(&port.target.ok_or(UNKNOWN)?) != condition.is_negated {
                true => matching.insert(port.dialled()),
                false => others.insert(port.dialled()),
            };
        }
        if matching.is_empty() && others.is_empty() {
            return Err(UNKNOWN.into());
        }
        if let Some(port) = matching.intersection(&others).next() {
            return Err(format!(
                "the Services of this namespace lead port {port} to different ports of their pods"
            ));
        }
        if self.service.is_none() {
            let impact = if effect == Effect::Deny {
                Security
            } else {
                Behavior
            };
            let text = "this lists only the ports of the Services in the input; add those of any \
                        other Service in the namespace";
            condition.field.differs(impact, text);
        } else if others.is_empty() {
            return Ok(Map::new());
        }
        Ok(only("ports", json!(matching)))
    }

    /// The callers, ports or methods that are in both lists.
    fn common<'v>(&self, a: &'v [Value], b: &'v [Value]) -> Vec<&'v Value> {
        let is_within = |item: &Value, list: &[Value]| {
            let name = item.as_str().unwrap_or_default();
            let namespace = name
                .split_once('/')
                .map_or(self.namespace, |(namespace, _)| namespace);
            list.contains(item) || (name != EDGE && list.contains(&json!(format!("{namespace}/*"))))
        };
        let from_a = a.iter().filter(|item| is_within(item, b));
        unique(from_a.chain(b.iter().filter(|item| is_within(item, a))))
    }

    fn principal(
        &mut self,
        condition: &Condition<'a>,
        value: &'a str,
        effect: Effect,
    ) -> Result<Vec<String>, String> {
        let parts: Vec<_> = value.split('/').collect();
        let is_whole = |name: &str| !name.contains('*');
        let callers = match parts[1..] {
            ["ns", name, "*"] | ["ns", name, "sa", "*"] if is_whole(parts[0]) => namespace(name)?,
            ["ns", namespace, "sa", name] if is_whole(name) => {
                self.account(condition, &Id::new(namespace, name), effect)?
            }
            _ => {
                return Err(format!(
                    "`{value}` names neither a service account nor a namespace"
                ));
            }
        };
        let domain = parts[0];
        if !matches!(domain, "cluster.local" | "*") {
            if *self.trust_domain.get_or_insert(domain) != domain {
                return Err(format!(
                    "a mesh has one trust domain, and `{domain}` is a second"
                ));
            }
            condition.field.differs(
                Behavior,
                &format!("`{domain}` is taken to be this mesh's own trust domain"),
            );
        }
        Ok(callers)
    }

    /// The callers that run with a service account. In Skein, the Service is the identity.
    fn account(
        &mut self,
        condition: &Condition<'a>,
        account: &Id,
        effect: Effect,
    ) -> Result<Vec<String>, String> {
        if account.name.contains("ingressgateway") || account.name == "istio-ingress" {
            return Ok(vec![EDGE.into()]);
        }
        let inventory = self.builder.inventory;
        let uses_it = |id: &&Id| {
            inventory
                .workloads_of(id)
                .iter()
                .any(|it| it.service_account == account.name)
        };
        let services = inventory
            .services
            .keys()
            .filter(|id| id.namespace == account.namespace);
        let mut ids: Vec<_> = services.filter(uses_it).cloned().collect();
        if ids.is_empty() {
            if account.name == "default" || account.namespace.parse::<Name>().is_err() {
                return Err(format!(
                    "no Service in the input runs with the service account `{account}`"
                ));
            }
            let is_known = self.builder.services.contains_key(account);
            let impact = if effect == Effect::Deny && !is_known {
                Security
            } else {
                Behavior
            };
            let text = format!(
                "the service account `{account}` is taken to be the Service of that name; import \
                 its Deployment and Service if it is not"
            );
            condition.field.differs(impact, &text);
            ids.push(account.clone());
        }
        let mut callers = Vec::new();
        for id in ids {
            let service = self.builder.service(condition.field, &id);
            callers.push(service.id.reference_from(self.namespace));
        }
        Ok(callers)
    }
}

fn namespace(name: &str) -> Result<Vec<String>, String> {
    if name.parse::<Name>().is_err() {
        return Err(format!("`{name}` is not the name of one namespace"));
    }
    let mut callers = vec![format!("{name}/*")];
    // Istio's ingress gateway runs there, and listeners take its place.
    callers.extend((name == ROOT_NAMESPACE).then(|| EDGE.to_owned()));
    Ok(callers)
}

fn path(condition: &Condition<'_>, value: &str, effect: Effect) -> Result<Map, String> {
    if matches!(value, "*" | "/*" | "/{**}") {
        return Ok(Map::new());
    }
    let prefix = value
        .strip_suffix("{**}")
        .or_else(|| value.strip_suffix('*'));
    let text = prefix.unwrap_or(value);
    if text.contains(['*', '{']) || text.parse::<PathText>().is_err() {
        return Err(format!("`{value}` is neither an exact path nor a prefix"));
    }
    let Some(prefix) = prefix else {
        return Ok(only("path", json!(value)));
    };
    let bare = prefix.trim_end_matches('/');
    match (prefix.ends_with('/'), effect) {
        (true, _) if condition.values.contains(&bare) => {}
        (true, Effect::Allow) => condition.field.differs(
            Security,
            &format!(
                "`path_prefix` also allows {bare} itself, which `{value}` does not; list {bare} \
                 too if that is acceptable"
            ),
        ),
        (true, Effect::Deny) => condition
            .field
            .differs(Behavior, &format!("{bare} itself is denied too")),
        (false, Effect::Allow) => condition.field.differs(
            Routing,
            &format!(
                "`path_prefix` matches whole segments, so it denies paths such as {bare}x; list \
                 those that exist"
            ),
        ),
        (false, Effect::Deny) => {
            return Err(format!(
                "`{value}` ends within a segment, which `path_prefix` cannot"
            ));
        }
    }
    Ok(only("path_prefix", json!(bare)))
}
