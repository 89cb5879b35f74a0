//! The resources that a converter produces, and their validation.

mod repair;
mod yaml;

use std::collections::{HashMap, HashSet};

use proxy_config::{ConfigSet, Resource, Validated, parse_documents, validate_config};
use proxy_syntax::tree::INPUT_BYTES_MAX;
use proxy_syntax::{Diagnostic, Location};
use serde_json::Value;

use crate::field::Field;
use crate::finding::Finding;

/// The whole output of a conversion that produces no resource.
pub const NO_RESOURCES: &str = "# The import produced no resources.";
/// The longest name, less room for a suffix such as `-12`.
const NAME_BYTES_MAX: usize = 57;

/// The resources of a conversion, in the order in which they are printed.
#[derive(Debug, Default)]
pub(crate) struct Output {
    drafts: Vec<Draft>,
    /// How often each `kind/namespace/name` was handed out or asked for.
    names: HashMap<String, usize>,
}

/// The resources of a conversion, once they are a valid config.
pub(crate) struct Finished {
    pub(crate) yaml: String,
    /// The number of resources.
    pub(crate) resources: usize,
    pub(crate) config: Validated,
}

/// A resource that may still be invalid.
#[derive(Debug)]
struct Draft {
    location: Location,
    path: String,
    /// Null once it is left out.
    value: Value,
    /// `None` until `value` has passed validation on its own.
    parsed: Option<Resource>,
}

impl Output {
    /// A valid name that resembles `wanted`, and is new for this kind and namespace.
    pub(crate) fn name(&mut self, kind: &str, namespace: &str, wanted: &str) -> String {
        let is_allowed = |c: char| c.is_ascii_alphanumeric() || "-_.".contains(c);
        let words = wanted.split(|c| !is_allowed(c));
        let words: Vec<_> = words.filter(|word| !word.is_empty()).collect();
        let mut base = words.join("-");
        base = base.trim_start_matches(['-', '_', '.']).to_owned();
        base.truncate(NAME_BYTES_MAX);
        if base.is_empty() {
            base = kind.to_ascii_lowercase();
        }
        let mut name = base.clone();
        loop {
            let uses = self.names.entry(format!("{kind}/{namespace}/{name}"));
            let uses = uses.and_modify(|uses| *uses += 1).or_insert(1);
            if *uses == 1 {
                return name;
            }
            name = format!("{name}-{uses}");
        }
    }

    /// Adds a resource that was made from `origin`. Fields that are null are left out.
    pub(crate) fn add(&mut self, origin: Field<'_>, resource: Value) {
        self.add_at(origin.location().clone(), origin.path(), resource);
    }

    /// Like [`Self::add`], for an input that is not YAML.
    pub(crate) fn add_at(&mut self, location: Location, path: String, mut resource: Value) {
        remove_nulls(&mut resource);
        self.drafts.push(Draft {
            location,
            path,
            value: resource,
            parsed: None,
        });
    }

    /// Repairs the resources until they are a valid config.
    pub(crate) fn finish(
        mut self,
        check: &dyn Fn(&Resource) -> Result<(), String>,
        findings: &mut Vec<Finding>,
    ) -> Result<Finished, Vec<Diagnostic>> {
        loop {
            let mut ids = HashSet::new();
            for draft in &mut self.drafts {
                draft.parse(check, findings);
                if draft.parsed.as_ref().is_some_and(|it| !ids.insert(it.id())) {
                    draft.repair(&[error("another resource has this name")], findings);
                }
            }
            self.drafts.retain(|draft| !draft.value.is_null());
            if self.drafts.iter().any(|draft| draft.parsed.is_none()) {
                continue;
            }
            let resources = self.drafts.iter().filter_map(|draft| draft.parsed.clone());
            match validate_config(&resources.collect::<ConfigSet>()) {
                Ok(config) => {
                    return Ok(Finished {
                        yaml: self.text()?,
                        resources: self.drafts.len(),
                        config,
                    });
                }
                Err(errors) if self.repair_links(&errors, findings) => {}
                Err(errors) => return Err(errors),
            }
        }
    }

    /// Returns whether any of the errors belongs to a resource.
    fn repair_links(&mut self, errors: &[Diagnostic], findings: &mut Vec<Finding>) -> bool {
        let mut by_resource: HashMap<&str, Vec<Diagnostic>> = HashMap::new();
        for error in errors {
            let of_resource = by_resource.entry(&error.resource).or_default();
            of_resource.push(error.clone());
        }
        let mut has_changed = false;
        for draft in &mut self.drafts {
            let id = draft.parsed.as_ref().map(|it| it.id().to_string());
            if let Some(errors) = id.and_then(|id| by_resource.get(&*id)) {
                draft.repair(errors, findings);
                has_changed = true;
            }
        }
        has_changed
    }

    fn text(&self) -> Result<String, Vec<Diagnostic>> {
        let documents = self.drafts.iter().map(|draft| yaml::render(&draft.value));
        match documents.collect::<Vec<_>>().join("---\n") {
            text if text.is_empty() => Ok(format!("{NO_RESOURCES}\n")),
            text if text.len() > INPUT_BYTES_MAX => Err(vec![error(&format!(
                "the result is larger than {} MiB; import the files in parts",
                INPUT_BYTES_MAX >> 20
            ))]),
            text => Ok(text),
        }
    }
}

impl Draft {
    /// Validates the resource on its own, from the text that will be printed.
    fn parse(
        &mut self,
        check: &dyn Fn(&Resource) -> Result<(), String>,
        findings: &mut Vec<Finding>,
    ) {
        while self.parsed.is_none() && !self.value.is_null() {
            let parsed = parse_documents("", &yaml::render(&self.value));
            let checked = parsed.and_then(|mut resources| {
                let resource = resources.pop().ok_or_else(|| vec![error("it is empty")])?;
                check(&resource).map_err(|text| vec![error(&text)])?;
                Ok(resource)
            });
            match checked {
                Ok(resource) => self.parsed = Some(resource),
                Err(errors) => self.repair(&errors, findings),
            }
        }
    }

    fn repair(&mut self, errors: &[Diagnostic], findings: &mut Vec<Finding>) {
        self.parsed = None;
        let repairs = repair::repair(&mut self.value, errors).into_iter();
        findings.extend(repairs.map(|(impact, consequence)| Finding {
            location: self.location.clone(),
            path: self.path.clone(),
            impact,
            consequence,
        }));
    }
}

fn error(message: &str) -> Diagnostic {
    Diagnostic {
        resource: String::new(),
        path: String::new(),
        message: message.to_owned(),
        remedy: String::new(),
        location: None,
        is_unresolved: false,
    }
}

fn remove_nulls(value: &mut Value) {
    match value {
        Value::Object(fields) => {
            fields.retain(|_, value| !value.is_null());
            fields.values_mut().for_each(remove_nulls);
        }
        Value::Array(items) => {
            items.retain(|item| !item.is_null());
            items.iter_mut().for_each(remove_nulls);
        }
        _ => {}
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;
    use crate::source::Source;

    fn finished(resources: &[Value]) -> (String, Vec<Finding>) {
        let source = Source::parse(&[("a.yaml", "a: 1")]).unwrap();
        let mut output = Output::default();
        for resource in resources {
            output.add(Field::documents(&source)[0], resource.clone());
        }
        let mut findings = Vec::new();
        let finished = output.finish(&|_| Ok(()), &mut findings).unwrap();
        (finished.yaml, findings)
    }

    #[test]
    fn names_are_valid_and_unique() {
        let mut output = Output::default();
        let long = "x".repeat(99);
        let wanted = ["a", "a", "a-2", "out|80||a.b", "_", "", &long, &long];
        let names = wanted.map(|wanted| output.name("Cluster", "default", wanted));
        assert_eq!(names[..5], ["a", "a-2", "a-2-2", "out-80-a.b", "cluster"]);
        assert_eq!(names.iter().collect::<HashSet<_>>().len(), names.len());
        assert!(
            names
                .iter()
                .all(|it| it.parse::<proxy_config::Name>().is_ok())
        );
        assert_eq!(output.name("Listener", "default", "a"), "a");
    }

    #[test]
    fn a_route_to_an_invalid_cluster_refuses_and_the_others_remain() {
        let (text, findings) = finished(&[
            json!({"kind": "Cluster", "name": "bad", "endpoints": ["no port"]}),
            json!({"kind": "Cluster", "name": "web", "endpoints": ["web:80"], "tls": null}),
            json!({"kind": "VirtualHost", "name": "shop", "domains": ["*"], "routes": [
                {"match": {"path_prefix": "/admin"}, "to": "bad"},
                {"to": "web"},
            ]}),
        ]);
        let expected = "\
kind: Cluster
name: web
endpoints: [\"web:80\"]
---
kind: VirtualHost
name: shop
domains: [\"*\"]
routes:
  - match: { path_prefix: /admin }
    respond: { status: 503 }
  - to: web
";
        assert_eq!(text, expected);
        assert_eq!(findings.len(), 2);
        assert!(findings.iter().all(|it| it.impact.is_blocking()));
    }

    #[test]
    fn an_invalid_filter_or_policy_denies_everything() {
        let (text, _) = finished(&[
            json!({"kind": "Listener", "name": "web", "bind": ":80", "protocol": "http",
                "filters": [{"jwt": {"nonsense": 1}}]}),
            json!({"kind": "Service", "name": "api"}),
            json!({"kind": "Authorization", "name": "api", "service": "api",
                "deny": [{"nonsense": 1}]}),
        ]);
        assert!(text.contains("- authorize: { allow: [] }"), "{text}");
        assert!(text.contains("deny: [{ from: [\"*\"] }]"), "{text}");
    }

    #[test]
    fn nothing_valid_gives_a_comment() {
        let (text, findings) = finished(&[json!({"kind": "Nonsense"})]);
        assert_eq!((text.trim(), findings.len()), (NO_RESOURCES, 1));
    }
}
