//! Routes and targets, kept apart from the virtual host that will hold them. One route can end up
//! in several namespaces, so its references are spelled last.

use proxy_config::{Name, parse_documents};
use serde_json::{Value, json};

use super::object::Id;
use super::read::{Labels, Map, compact};
use crate::field::Field;
use crate::finding::Impact;

/// The consequence for a route whose action cannot be converted.
pub(crate) const REFUSES: &str = "the route responds with 503";

#[derive(Debug, Clone, PartialEq)]
pub(crate) struct Target {
    pub(crate) id: Id,
    /// Whether `id` names a Service rather than a Cluster.
    pub(crate) is_service: bool,
    /// The port of a Service; `None` for its default port.
    pub(crate) port: Option<u16>,
    /// Whether the input left the port open, so that it follows the port that was called.
    pub(crate) follows_port: bool,
    pub(crate) subset: Labels,
    pub(crate) weight: u64,
}

impl Target {
    pub(crate) fn cluster(id: Id) -> Self {
        Self {
            id,
            is_service: false,
            port: None,
            follows_port: false,
            subset: Labels::new(),
            weight: 1,
        }
    }

    pub(crate) fn service(id: Id) -> Self {
        Self {
            is_service: true,
            ..Self::cluster(id)
        }
    }
}

/// The shortest form of `to`, for a resource in `namespace`.
pub(crate) fn targets_json(targets: &[Target], namespace: &str) -> Value {
    let mut merged: Vec<Target> = Vec::new();
    for target in targets {
        let is_same = |it: &&mut Target| {
            it.id == target.id
                && it.is_service == target.is_service
                && it.port == target.port
                && it.subset == target.subset
        };
        match merged.iter_mut().find(is_same) {
            Some(same) => same.weight = same.weight.saturating_add(target.weight),
            None => merged.push(target.clone()),
        }
    }
    let name = |target: &Target| target.id.reference_from(namespace);
    let entry = |target: &Target| {
        let key = if target.is_service {
            "service"
        } else {
            "cluster"
        };
        let weight = (merged.len() > 1).then_some(target.weight);
        compact(json!({
            key: name(target),
            "port": target.port,
            "subset": target.subset,
            "weight": weight,
        }))
    };
    match &merged[..] {
        [] => Value::Null,
        [only] if !only.is_service => json!(name(only)),
        [only] if only.subset.is_empty() => json!(entry(only)),
        all if all.iter().all(|target| !target.is_service) => {
            all.iter().map(|it| (name(it), it.weight)).collect()
        }
        all => all.iter().map(entry).collect(),
    }
}

#[derive(Debug, Clone)]
pub(crate) struct Mirror {
    pub(crate) target: Target,
    pub(crate) percent: Option<f64>,
    pub(crate) keep_host: bool,
}

#[derive(Debug, Clone, Default)]
pub(crate) struct Route {
    pub(crate) name: Option<String>,
    pub(crate) matches: Map,
    pub(crate) to: Vec<Target>,
    pub(crate) mirrors: Vec<Mirror>,
    /// The other fields, which refer to no resource.
    pub(crate) fields: Map,
}

impl Route {
    pub(crate) fn respond(status: u16) -> Self {
        Self {
            fields: compact(json!({ "respond": { "status": status } })),
            ..Self::default()
        }
    }

    /// A route with the same conditions that responds with 503, so that its requests do not reach
    /// a later route.
    pub(crate) fn refusing(self) -> Self {
        Self {
            name: self.name,
            matches: self.matches,
            ..Self::respond(503)
        }
    }

    /// The targets, including those of mirrors.
    pub(crate) fn targets(&self) -> impl Iterator<Item = &Target> {
        self.to
            .iter()
            .chain(self.mirrors.iter().map(|it| &it.target))
    }

    pub(crate) fn targets_mut(&mut self) -> impl Iterator<Item = &mut Target> {
        self.to
            .iter_mut()
            .chain(self.mirrors.iter_mut().map(|it| &mut it.target))
    }

    /// Sets the fields of a JSON object, except for empty ones.
    pub(crate) fn set(&mut self, fields: Value) {
        self.fields.extend(compact(fields));
    }

    /// Appends a filter, unless the route has it.
    pub(crate) fn add_filter(&mut self, filter: Value) {
        let filters = self.fields.entry("filters").or_insert_with(|| json!([]));
        if let Some(filters) = filters.as_array_mut().filter(|it| !it.contains(&filter)) {
            filters.push(filter);
        }
    }

    /// Takes the name of a rule, if Skein accepts it.
    pub(crate) fn name_of(rule: Field<'_>) -> Option<String> {
        let field = rule.get("name")?;
        let name = field.text().filter(|name| !name.is_empty())?;
        let words = name.split_whitespace().collect::<Vec<_>>().join("-");
        // Leaves space for the suffix that makes it unique.
        let is_valid =
            format!("{words}-999").parse::<Name>().is_ok() && words.parse::<u64>().is_err();
        if !is_valid {
            field.dropped(
                Impact::Telemetry,
                "this is not a valid route name, so metrics use the route's position",
            );
        }
        is_valid.then_some(words)
    }

    pub(crate) fn to_json(&self, namespace: &str) -> Map {
        let mirror = |Mirror {
                          target,
                          percent,
                          keep_host,
                      }: &Mirror| {
            let key = if target.is_service { "service" } else { "to" };
            compact(json!({
                key: target.id.reference_from(namespace),
                "port": target.port,
                "subset": target.subset,
                "percent": percent.and_then(partial_percent),
                "keep_host": keep_host,
            }))
        };
        let mut route = compact(json!({
            "name": self.name,
            "match": self.matches,
            "to": targets_json(&self.to, namespace),
            "mirror": self.mirrors.iter().map(mirror).collect::<Vec<_>>(),
        }));
        route.extend(self.fields.clone());
        route
    }
}

/// A percentage to four decimal places, or `None` for the default of 100.
pub(crate) fn partial_percent(percent: f64) -> Option<Value> {
    let percent = (percent.max(0.0) * 1e4).round() / 1e4;
    (percent < 100.0).then(|| match percent.fract() == 0.0 {
        true => json!(percent as u64),
        false => json!(percent),
    })
}

/// Whether Skein accepts a route with these fields. If not, `origin` is reported with the reason.
/// Checking each part on its own gives the finding a precise line, and keeps the other parts.
pub(crate) fn is_valid(origin: Field<'_>, fields: Value, consequence: &str) -> bool {
    let mut route = compact(fields);
    if !route.contains_key("redirect") && !route.contains_key("respond") {
        route.insert("to".into(), json!("any"));
    }
    let host = json!({ "kind": "VirtualHost", "name": "any", "domains": ["*"], "routes": [route] });
    let Err(errors) = parse_documents("", &host.to_string()) else {
        return true;
    };
    let reason = errors.first().map_or("", |error| &error.message);
    origin.dropped(
        Impact::Routing,
        &format!("Skein does not accept this ({reason}), so {consequence}"),
    );
    false
}
