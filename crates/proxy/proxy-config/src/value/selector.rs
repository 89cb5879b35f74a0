//! Node selectors: the nodes on which a resource applies.
//!
//! Selectors are compared without knowing which nodes exist, so coverage and overlap are decided
//! conservatively.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;
use std::net::IpAddr;

use model::NodeName;
use schemars::{JsonSchema, Schema, SchemaGenerator, json_schema};
use serde::de::value::{MapAccessDeserializer, SeqAccessDeserializer};
use serde::de::{Error, MapAccess, SeqAccess, Unexpected, Visitor};
use serde::{Deserialize, Deserializer, Serialize, Serializer};

const ALL: &str = "all";

/// The node that a config is compiled for.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct TargetNode {
    /// The node's name.
    pub node: NodeName,
    /// The node's labels, including `zone`.
    pub labels: BTreeMap<String, String>,
    /// The address that `bind: ":port"` uses.
    pub proxy_ip: IpAddr,
}

/// The nodes on which a resource applies: `[n1, n2]` by name, `{ zone: b }` by labels, all of which a
/// node must have, or `all`.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum NodeSelector {
    /// The nodes with these names.
    Names(BTreeSet<NodeName>),
    /// The nodes with all these labels.
    Labels(BTreeMap<String, String>),
}

impl NodeSelector {
    /// `all`, which requires no label.
    pub const ALL: Self = Self::Labels(BTreeMap::new());

    /// Whether it is [`Self::ALL`].
    pub fn is_all(&self) -> bool {
        *self == Self::ALL
    }

    /// Whether this node is selected.
    pub fn selects(&self, target: &TargetNode) -> bool {
        self.matches(&target.node, &target.labels)
    }

    /// Whether the node with this name and these labels is selected.
    pub fn matches(&self, node: &NodeName, labels: &BTreeMap<String, String>) -> bool {
        match self {
            Self::Names(names) => names.contains(node),
            Self::Labels(wanted) => wanted
                .iter()
                .all(|(key, value)| labels.get(key) == Some(value)),
        }
    }
}

/// Whether `outer` is certain to select every node that `inner` selects.
pub fn covers(outer: Option<&NodeSelector>, inner: Option<&NodeSelector>) -> bool {
    use NodeSelector::{Labels, Names};
    match (outer, inner) {
        (None, _) => true,
        (Some(_), None) => false,
        (Some(Names(outer)), Some(Names(inner))) => inner.is_subset(outer),
        (Some(Labels(outer)), Some(Labels(inner))) => outer
            .iter()
            .all(|(key, value)| inner.get(key) == Some(value)),
        (Some(_), Some(_)) => false,
    }
}

/// Whether some node could be selected by both.
pub fn may_overlap(a: Option<&NodeSelector>, b: Option<&NodeSelector>) -> bool {
    use NodeSelector::{Labels, Names};
    match (a, b) {
        (Some(Names(one)), Some(Names(other))) => !one.is_disjoint(other),
        (Some(Labels(one)), Some(Labels(other))) => one
            .iter()
            .all(|(key, value)| other.get(key).is_none_or(|theirs| theirs == value)),
        _ => true,
    }
}

impl Serialize for NodeSelector {
    fn serialize<S: Serializer>(&self, output: S) -> Result<S::Ok, S::Error> {
        match self {
            _ if self.is_all() => ALL.serialize(output),
            Self::Names(names) => names.serialize(output),
            Self::Labels(labels) => labels.serialize(output),
        }
    }
}

impl<'de> Deserialize<'de> for NodeSelector {
    fn deserialize<D: Deserializer<'de>>(input: D) -> Result<Self, D::Error> {
        const EMPTY: &str = "the selector is empty; write `all` to select all nodes";
        struct AnyForm;

        impl<'de> Visitor<'de> for AnyForm {
            type Value = NodeSelector;

            fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
                f.write_str("a list of node names, a map of labels or `all`")
            }

            fn visit_str<E: Error>(self, text: &str) -> Result<NodeSelector, E> {
                match text {
                    ALL => Ok(NodeSelector::ALL),
                    _ => Err(E::invalid_type(Unexpected::Str(text), &self)),
                }
            }

            fn visit_seq<A: SeqAccess<'de>>(self, input: A) -> Result<NodeSelector, A::Error> {
                let names = BTreeSet::deserialize(SeqAccessDeserializer::new(input))?;
                if names.is_empty() {
                    return Err(A::Error::custom(EMPTY));
                }
                Ok(NodeSelector::Names(names))
            }

            fn visit_map<A: MapAccess<'de>>(self, input: A) -> Result<NodeSelector, A::Error> {
                let labels = BTreeMap::deserialize(MapAccessDeserializer::new(input))?;
                if labels.is_empty() {
                    return Err(A::Error::custom(EMPTY));
                }
                Ok(NodeSelector::Labels(labels))
            }
        }

        input.deserialize_any(AnyForm)
    }
}

impl JsonSchema for NodeSelector {
    fn schema_name() -> std::borrow::Cow<'static, str> {
        "NodeSelector".into()
    }

    fn json_schema(_: &mut SchemaGenerator) -> Schema {
        json_schema!({
            "description": "A list of node names, a map of labels that a node must all have, or `all`.",
            "oneOf": [
                { "type": "array", "items": { "type": "string" }, "minItems": 1 },
                { "type": "object", "additionalProperties": { "type": "string" }, "minProperties": 1 },
                { "type": "string", "const": ALL, "x-since": "0.7" },
            ],
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn names(all: &[&str]) -> Option<NodeSelector> {
        Some(NodeSelector::Names(
            all.iter().map(|name| name.parse().unwrap()).collect(),
        ))
    }

    fn labels(all: &[(&str, &str)]) -> Option<NodeSelector> {
        let pairs = all
            .iter()
            .map(|(key, value)| ((*key).to_owned(), (*value).to_owned()));
        Some(NodeSelector::Labels(pairs.collect()))
    }

    #[test]
    fn coverage_is_conservative() {
        let covers = |outer: &Option<_>, inner: &Option<_>| covers(outer.as_ref(), inner.as_ref());
        assert!(covers(&None, &names(&["a"])) && !covers(&names(&["a"]), &None));
        assert!(covers(&names(&["a", "b"]), &names(&["a"])));
        assert!(!covers(&names(&["a"]), &names(&["a", "b"])));
        assert!(covers(
            &labels(&[("zone", "b")]),
            &labels(&[("zone", "b"), ("tier", "x")])
        ));
        assert!(!covers(
            &labels(&[("zone", "b"), ("tier", "x")]),
            &labels(&[("zone", "b")])
        ));
        assert!(!covers(&labels(&[("zone", "b")]), &names(&["a"])));
    }

    #[test]
    fn overlap_is_conservative() {
        let overlap = |a: &Option<_>, b: &Option<_>| may_overlap(a.as_ref(), b.as_ref());
        assert!(overlap(&None, &names(&["a"])) && overlap(&names(&["a", "b"]), &names(&["b"])));
        assert!(!overlap(&names(&["a"]), &names(&["b"])));
        assert!(!overlap(
            &labels(&[("zone", "a")]),
            &labels(&[("zone", "b")])
        ));
        assert!(overlap(
            &labels(&[("zone", "a")]),
            &labels(&[("tier", "b")])
        ));
        assert!(overlap(&labels(&[("zone", "a")]), &names(&["n1"])));
    }
}
