//! Finds node selectors and node names that match nothing in the mesh.

use std::collections::BTreeMap;

use model::NodeName;
use proxy_syntax::Diagnostic;

use crate::kind::Spec;
use crate::kind::resource::Resource;
use crate::value::selector::NodeSelector;

const REMEDY: &str =
    "compare it with `skein peers`, unless it is meant for a future node or an xDS client";

/// A node or an xDS client, whether or not it is running.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct KnownNode {
    /// Its name.
    pub name: NodeName,
    /// Its labels, including `zone`.
    pub labels: BTreeMap<String, String>,
}

pub(super) fn unmatched(resource: &Resource, nodes: &[KnownNode]) -> Vec<Diagnostic> {
    let mut warnings = Vec::new();
    let mut check = |path: &str, selector: Option<&NodeSelector>| {
        if let Some(problem) = selector.and_then(|selector| problem(selector, nodes)) {
            warnings.push(resource.diagnostic(path, &format!("{problem}; {REMEDY}")));
        }
    };
    check("nodes", resource.metadata.nodes.as_ref());
    match &resource.spec {
        Spec::RolloutPolicy(spec) => {
            for (index, stage) in spec.stages.iter().flatten().enumerate() {
                check(&format!("stages[{index}].nodes"), stage.nodes.as_ref());
            }
        }
        Spec::Service(spec) => {
            for (index, instance) in spec.instances.iter().enumerate() {
                let node = instance.node.clone();
                let selector = node.map(|name| NodeSelector::Names([name].into()));
                check(&format!("instances[{index}].node"), selector.as_ref());
            }
        }
        Spec::Settings(spec) => {
            for (index, it) in spec.overrides.iter().enumerate() {
                check(&format!("overrides[{index}].nodes"), Some(&it.nodes));
            }
        }
        _ => {}
    }
    warnings
}

fn problem(selector: &NodeSelector, nodes: &[KnownNode]) -> Option<String> {
    if !nodes
        .iter()
        .any(|it| selector.matches(&it.name, &it.labels))
    {
        return Some("this matches no node".to_owned());
    }
    let NodeSelector::Names(names) = selector else {
        return None;
    };
    let is_unknown = |name: &&NodeName| nodes.iter().all(|it| it.name != **name);
    let unknown = names.iter().filter(is_unknown);
    let unknown: Vec<_> = unknown.map(|name| format!("`{name}`")).collect();
    (!unknown.is_empty()).then(|| format!("there is no node {}", unknown.join(" or ")))
}
