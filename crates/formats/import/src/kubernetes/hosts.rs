//! Host names with wildcards, and the virtual hosts that serve them.

use std::collections::{BTreeMap, HashMap};

use serde_json::{Value, json};

use super::object::Id;
use super::read::{Map, compact};
use super::route::Route;
use crate::field::Field;
use crate::output::Output;

/// Whether every host that `name` matches is also matched by `pattern`.
pub(crate) fn covers(pattern: &str, name: &str) -> bool {
    match pattern.strip_prefix('*') {
        Some(suffix) => name.ends_with(suffix),
        None => pattern == name,
    }
}

/// The hosts that both patterns match.
pub(crate) fn intersection<'a>(a: &'a str, b: &'a str) -> Option<&'a str> {
    match covers(a, b) {
        true => Some(b),
        false => covers(b, a).then_some(a),
    }
}

/// Orders patterns that match the same host: the greatest is the most specific.
pub(crate) fn specificity(pattern: &str) -> (bool, usize) {
    (!pattern.starts_with('*'), pattern.len())
}

/// The routes of one domain on one listener.
#[derive(Debug)]
pub(crate) struct Site<'a> {
    pub(crate) origin: Field<'a>,
    /// The object that the virtual host is named after.
    pub(crate) owner: Id,
    pub(crate) domain: String,
    /// The port in the domain of a Service's host.
    pub(crate) port: Option<u16>,
    /// `None` for a Service's host, and if the gateway is not in the input.
    pub(crate) listener: Option<Id>,
    pub(crate) routes: Vec<Route>,
}

/// Writes the sites as few virtual hosts: those with equal routes share one.
pub(crate) fn write_sites(sites: &[Site<'_>], output: &mut Output) {
    // For each owner and list of routes, the listeners of each domain.
    let mut groups: BTreeMap<_, (&Site<'_>, BTreeMap<&str, Vec<String>>)> = BTreeMap::new();
    for site in sites {
        let namespace = &site.owner.namespace;
        let key = (
            &site.owner,
            site.listener.is_some(),
            // A virtual host routes one port of a Service.
            site.port.map(|port| port.to_string()),
            routes_json(site).to_string(),
        );
        let (_, domains) = groups.entry(key).or_insert_with(|| (site, BTreeMap::new()));
        let listener = site.listener.iter().map(|id| id.reference_from(namespace));
        domains.entry(&site.domain).or_default().extend(listener);
    }
    for (site, domains) in groups.into_values() {
        let mut by_listeners: BTreeMap<_, Vec<&str>> = BTreeMap::new();
        for (domain, listeners) in domains {
            by_listeners.entry(listeners).or_default().push(domain);
        }
        for (listeners, domains) in by_listeners {
            let name = output.name("VirtualHost", &site.owner.namespace, &site.owner.name);
            let host = compact(json!({
                "kind": "VirtualHost",
                "namespace": site.owner.namespace_field(),
                "name": name,
                "listeners": listeners,
                "domains": domains,
                "routes": routes_json(site),
            }));
            output.add(site.origin, host.into());
        }
    }
}

/// The routes that can match, with unique names.
fn routes_json(site: &Site<'_>) -> Value {
    let mut uses: HashMap<String, usize> = HashMap::new();
    let mut routes: Vec<Map> = Vec::new();
    for route in &site.routes {
        let mut fields = route.to_json(&site.owner.namespace);
        if let Some(mut name) = route.name.clone() {
            loop {
                let count = uses.entry(name.clone()).or_default();
                *count += 1;
                if *count == 1 {
                    break;
                }
                name = format!("{name}-{count}");
            }
            fields.insert("name".into(), json!(name));
        }
        routes.push(fields);
        if route.matches.is_empty() {
            break;
        }
    }
    if routes.is_empty() {
        routes.push(Route::respond(404).to_json(""));
    }
    json!(routes)
}
