//! The graph of the whole config, including what `nodes` selectors keep off this node.

use std::collections::BTreeSet;
use std::sync::Arc;

use control_api::v1;
use dashboard::graph::Topology;
use model::NodeName;
use proxy_config::compiled::{CompiledConfig, TargetNode};
use proxy_config::{SelectorTerms, compile};

use crate::views::context::Context;

/// The most classes of nodes that the config is compiled for. What only the others run appears once
/// it has traffic.
const CLASSES_MAX: usize = 32;

/// The topology for one config and one set of nodes.
pub(super) struct MeshTopology {
    pub(super) topology: Topology,
    /// One live node for each selection of the config, starting with this one.
    pub(super) representatives: Vec<NodeName>,
    config: Arc<CompiledConfig>,
    nodes: Vec<TargetNode>,
}

impl MeshTopology {
    /// Takes time proportional to the config, for each class of nodes.
    pub(super) fn new(context: &Context) -> Self {
        let (local, nodes) = (&context.active.compiled, live_nodes(context));
        let mut terms = SelectorTerms::default();
        terms.advance(local.applied());
        let mut classes = BTreeSet::new();
        let distinct = nodes.iter().filter(|it| classes.insert(terms.class_of(it)));
        let distinct: Vec<&TargetNode> = distinct.take(CLASSES_MAX).collect();
        let (checked, revision) = (local.checked(), context.active.revision());
        let others = distinct.iter().skip(1).map(|node| match &checked {
            Some(checked) => checked.compile(node, None, revision).config,
            None => compile(local.applied(), node, None, revision).config,
        });
        let others: Vec<_> = others.collect();
        let configs = std::iter::once(&local.config).chain(&others);
        Self {
            topology: Topology::new(configs.map(|config| &**config)),
            representatives: distinct.iter().map(|it| it.node.clone()).collect(),
            config: Arc::clone(&local.config),
            nodes,
        }
    }

    pub(super) fn is_current(&self, context: &Context) -> bool {
        Arc::ptr_eq(&self.config, &context.active.compiled.config)
            && self.nodes == live_nodes(context)
    }
}

/// This node, and then the others that are up.
fn live_nodes(context: &Context) -> Vec<TargetNode> {
    let local = context.info.options.target();
    let nodes = context.status.nodes.iter();
    let live = nodes.filter(|node| node.state() != v1::ConfigState::Down);
    let others = live.filter(|node| node.name != context.status.answered_by);
    let others = others.filter_map(|node| {
        let zone = (!node.zone.is_empty()).then(|| ("zone".to_owned(), node.zone.clone()));
        Some(TargetNode {
            node: node.name.parse().ok()?,
            labels: node.labels.clone().into_iter().chain(zone).collect(),
            proxy_ip: local.proxy_ip,
        })
    });
    std::iter::once(local.clone()).chain(others).collect()
}
