//! The parts of the traffic that a change affects, each with its nodes.

use std::collections::BTreeMap;
use std::collections::btree_map::Entry;

use proxy_config::analysis::{covers, may_overlap};
use proxy_config::compiled::ResourceName;
use proxy_config::resource::NodeSelector;

/// A union of more sets counts as all nodes.
const NODE_SETS_MAX: usize = 64;

/// What a config change may affect.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Scope {
    /// The narrowest parts that together hold all affected traffic.
    pub parts: BTreeMap<TrafficPart, Reach>,
    /// The Services whose Settings change, each with the nodes on which they may differ.
    pub settings: BTreeMap<ResourceName, Vec<NodeSet>>,
}

/// A part of a node's traffic.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub enum TrafficPart {
    /// All of it.
    All,
    /// That of a listener.
    Listener(ResourceName),
    /// The TLS handshakes of a listener.
    Handshakes(ResourceName),
    /// That of a virtual host.
    Host(ResourceName),
    /// That of a route.
    Route {
        /// Its virtual host.
        host: ResourceName,
        /// Whether `index` is a position in the config before the change.
        is_old: bool,
        /// Its position.
        index: usize,
    },
    /// What routes and listeners forward to a Cluster.
    Cluster(ResourceName),
    /// The calls to a Service.
    Service(ResourceName),
}

/// Where and how a part of the traffic is affected.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Reach {
    /// The union of these sets; at least one.
    pub nodes: Vec<NodeSet>,
    /// Its own settings are the same, but it may gain or lose traffic.
    pub is_indirect: bool,
}

/// A set of nodes. The default is all nodes.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct NodeSet {
    /// A member matches each of these.
    pub all: Vec<NodeSelector>,
    /// A member does not match this.
    pub except: Option<NodeSelector>,
}

impl Scope {
    /// This scope with each part replaced by a wider one.
    #[must_use]
    pub fn widened(self, widen: impl Fn(TrafficPart, &Reach) -> TrafficPart) -> Self {
        let mut scope = Self {
            settings: self.settings,
            ..Self::default()
        };
        for (part, reach) in self.parts {
            scope.insert(widen(part, &reach), &reach.nodes, reach.is_indirect);
        }
        scope
    }

    pub(super) fn add(&mut self, part: TrafficPart, nodes: &[NodeSet]) {
        self.insert(part, nodes, false);
    }

    pub(super) fn add_settings(&mut self, service: ResourceName, nodes: Vec<NodeSet>) {
        let known = self.settings.entry(service).or_default();
        nodes.into_iter().for_each(|it| include(known, it));
    }

    pub(super) fn add_indirect(&mut self, part: TrafficPart, nodes: &[NodeSet]) {
        self.insert(part, nodes, true);
    }

    /// The nodes of a direct effect replace those of an indirect one. Traffic moves only where a
    /// change runs, and those nodes are listed with that change.
    fn insert(&mut self, part: TrafficPart, nodes: &[NodeSet], is_indirect: bool) {
        if nodes.is_empty() {
            return;
        }
        let reach = Reach {
            nodes: union(nodes.iter().cloned()),
            is_indirect,
        };
        match self.parts.entry(part) {
            Entry::Vacant(entry) => drop(entry.insert(reach)),
            Entry::Occupied(entry) => {
                let known = entry.into_mut();
                if known.is_indirect == is_indirect {
                    reach
                        .nodes
                        .into_iter()
                        .for_each(|it| include(&mut known.nodes, it));
                } else if known.is_indirect {
                    *known = reach;
                }
            }
        }
    }
}

impl NodeSet {
    pub(super) fn of(selector: Option<&NodeSelector>) -> Self {
        Self {
            all: Vec::from_iter(selector.cloned()),
            except: None,
        }
    }

    /// The intersection; `None` if it is certainly empty.
    pub(super) fn within(mut self, selector: Option<&NodeSelector>) -> Option<Self> {
        if !self.is_covered_by(selector) {
            self.all.extend(selector.cloned());
        }
        self.all
            .iter()
            .all(|it| may_overlap(Some(it), selector))
            .then_some(self)
    }

    /// The difference; `None` if it is certainly empty.
    pub(super) fn without(mut self, selector: Option<&NodeSelector>) -> Option<Self> {
        self.except = selector.cloned();
        (!self.is_covered_by(selector)).then_some(self)
    }

    fn is_covered_by(&self, selector: Option<&NodeSelector>) -> bool {
        selector.is_none_or(NodeSelector::is_all)
            || self.all.iter().any(|it| covers(selector, Some(it)))
    }
}

pub(super) fn union(sets: impl Iterator<Item = NodeSet>) -> Vec<NodeSet> {
    let mut distinct = Vec::new();
    sets.for_each(|set| include(&mut distinct, set));
    distinct
}

fn include(sets: &mut Vec<NodeSet>, set: NodeSet) {
    let everywhere = NodeSet::default();
    if sets.first() == Some(&everywhere) || sets.contains(&set) {
        return;
    }
    match set == everywhere || sets.len() == NODE_SETS_MAX {
        true => *sets = vec![everywhere],
        false => sets.push(set),
    }
}
