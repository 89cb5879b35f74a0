//! Where requests go: one cluster, or several with weights.
//!
//! Owns the forms: `to: web`, `to: { v1: 90, v2: 10 }`, and the list for those that want a subset.

use std::borrow::Cow;
use std::collections::{BTreeMap, BTreeSet};
use std::fmt;

use schemars::{JsonSchema, Schema, SchemaGenerator, json_schema};
use serde::de::value::{MapAccessDeserializer, SeqAccessDeserializer};
use serde::de::{Error, MapAccess, SeqAccess, Visitor};
use serde::{Deserialize, Deserializer, Serialize, Serializer};

use crate::resource::is_default;
use crate::value::Reference;

/// Clusters with their weights, ascending and each once for each subset; the sum of the weights is above 0
/// and fits a `u32`. No map: that takes room for eleven, and nearly all routes have one.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Targets(Box<[Target]>);

/// One of several targets.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
pub struct Target {
    /// The cluster.
    pub cluster: Reference,
    /// The endpoints that have these labels, such as `{ version: v2 }`, and those of the route's `subset`: one
    /// of the cluster's `subsets`. Left out: those of the route's.
    #[serde(default, skip_serializing_if = "is_default")]
    pub subset: BTreeMap<String, String>,
    /// Its share, as a part of the sum of all weights. Left out: 1.
    #[serde(default = "one")]
    pub weight: u32,
}

fn one() -> u32 {
    1
}

impl Target {
    /// The labels that it wants, with those that its route wants: its own count.
    pub(crate) fn effective_subset<'a>(
        &'a self,
        route: &'a BTreeMap<String, String>,
    ) -> Cow<'a, BTreeMap<String, String>> {
        if self.subset.is_empty() {
            return Cow::Borrowed(route);
        }
        let both = route.iter().chain(&self.subset);
        Cow::Owned(
            both.map(|(label, value)| (label.clone(), value.clone()))
                .collect(),
        )
    }
}

impl Targets {
    /// The targets in order.
    pub fn iter(&self) -> impl Iterator<Item = &Target> {
        self.0.iter()
    }

    /// Whether a map can say it.
    fn is_plain(&self) -> bool {
        self.iter().all(|target| target.subset.is_empty())
    }
}

impl Serialize for Targets {
    fn serialize<S: Serializer>(&self, out: S) -> Result<S::Ok, S::Error> {
        match &*self.0 {
            all if !self.is_plain() => all.serialize(out),
            [target] => target.cluster.serialize(out),
            all => out.collect_map(all.iter().map(|target| (&target.cluster, target.weight))),
        }
    }
}

impl<'de> Deserialize<'de> for Targets {
    fn deserialize<D: Deserializer<'de>>(input: D) -> Result<Self, D::Error> {
        struct Any;

        fn plain((cluster, weight): (Reference, u32)) -> Target {
            let subset = BTreeMap::new();
            Target {
                cluster,
                subset,
                weight,
            }
        }

        impl<'de> Visitor<'de> for Any {
            type Value = Vec<Target>;

            fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
                f.write_str("a cluster, a map of clusters to weights, or a list of targets")
            }

            fn visit_str<E: Error>(self, text: &str) -> Result<Self::Value, E> {
                Ok(vec![plain((text.parse().map_err(E::custom)?, 1))])
            }

            fn visit_map<A: MapAccess<'de>>(self, input: A) -> Result<Self::Value, A::Error> {
                let all = BTreeMap::deserialize(MapAccessDeserializer::new(input))?;
                Ok(all.into_iter().map(plain).collect())
            }

            fn visit_seq<A: SeqAccess<'de>>(self, input: A) -> Result<Self::Value, A::Error> {
                Vec::deserialize(SeqAccessDeserializer::new(input))
            }
        }

        let mut targets = input.deserialize_any(Any)?;
        targets.sort_unstable();
        let keys = targets
            .iter()
            .map(|target| (&target.cluster, &target.subset));
        if keys.collect::<BTreeSet<_>>().len() < targets.len() {
            return Err(D::Error::custom(
                "a cluster is given twice with the same subset; add up the weights",
            ));
        }
        let weights = targets.iter().map(|target| u64::from(target.weight));
        let total: u64 = weights.sum();
        if total == 0 {
            return Err(D::Error::custom(
                "no cluster has a weight above 0; give at least one a share",
            ));
        }
        if u32::try_from(total).is_err() {
            return Err(D::Error::custom(
                "the weights sum to more than 4294967295; use smaller ones",
            ));
        }
        // A single target takes everything, whatever its weight: one way to say it.
        if let [only] = &mut *targets {
            only.weight = 1;
        }
        Ok(Self(targets.into()))
    }
}

impl JsonSchema for Targets {
    fn schema_name() -> Cow<'static, str> {
        "Targets".into()
    }

    fn json_schema(generator: &mut SchemaGenerator) -> Schema {
        let cluster = generator.subschema_for::<Reference>();
        let target = generator.subschema_for::<Target>();
        json_schema!({
            "description": "A cluster, clusters with their weights, or a list of targets.",
            "oneOf": [
                cluster,
                {
                    "type": "object", "minProperties": 1,
                    "additionalProperties": { "type": "integer", "minimum": 0, "maximum": 4294967295u32 },
                },
                { "type": "array", "minItems": 1, "items": target },
            ],
        })
    }
}
