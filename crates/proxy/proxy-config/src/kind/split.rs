//! Weighted target clusters: the `to` field of routes and listeners.
//!
//! It has four forms: `to: web`, `to: { v1: 90, v2: 10 }`, `to: { service: api }`, and a list for
//! clusters with subsets and for several Services. An address may replace a cluster's name.

mod destination;
mod subset_entry;

use std::borrow::Cow;
use std::collections::{BTreeMap, BTreeSet};
use std::fmt;
use std::sync::Arc;

use proxy_syntax::decode::TextOrNumber;
use schemars::{JsonSchema, Schema, SchemaGenerator, json_schema};
use serde::de::value::SeqAccessDeserializer;
use serde::de::{Error, MapAccess, SeqAccess, Visitor};
use serde::{Deserialize, Deserializer, Serialize, Serializer};

use crate::kind::Spec;
use crate::kind::cluster::Cluster;
use crate::kind::context::CompileContext;
use crate::kind::dependency::Dependency;
use crate::kind::resource::Resource;
use crate::kind::service::port::PortRef;
use crate::validation::Validator;
use crate::value::cluster_ref::{ClusterRef, implicit_endpoint};
use crate::value::labels::Labels;
use crate::value::name::Reference;
use crate::value::{default_one, is_default};
pub(crate) use destination::{Destination, Traffic, cluster_dependency};
use subset_entry::SubsetEntry;

/// The key of `to: { service: NAME }`. With a number as its value, it names a cluster.
const SERVICE_KEY: &str = "service";
/// Beside `service: NAME`, the key of its port. Otherwise it names a cluster too.
const PORT_KEY: &str = "port";
const PORT_WITHOUT_SERVICE: &str = "only a Service has ports; set `service`, or remove `port`";
/// With labels as its value, the subset of that Service.
const SUBSET_KEY: &str = "subset";
const SUBSET_WITHOUT_SERVICE: &str = "in a map, only `service: NAME` takes a subset; write a \
    list, such as [{ cluster: web, subset: { version: v2 } }]";

/// Weighted clusters, sorted, with each cluster and subset at most once. The weights sum to a
/// non-zero `u32`. A slice, because a `BTreeMap` allocates for eleven entries and most routes have
/// one.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Targets(Box<[Target]>);

impl Targets {
    /// The targets in order.
    pub fn iter(&self) -> impl Iterator<Item = &Target> {
        self.0.iter()
    }

    /// Whether the map form can express the targets.
    fn is_plain(&self) -> bool {
        self.iter()
            .all(|target| target.subset.is_empty() && target.service.is_none())
    }
}

impl Serialize for Targets {
    fn serialize<S: Serializer>(&self, out: S) -> Result<S::Ok, S::Error> {
        match &*self.0 {
            [only] if only.service.is_some() && only.port.is_none() && only.subset.is_empty() => {
                out.collect_map([(SERVICE_KEY, &only.service)])
            }
            all if !self.is_plain() => all.serialize(out),
            [target] => target.cluster.serialize(out),
            all => out.collect_map(
                all.iter()
                    .filter_map(|target| Some((target.cluster.as_ref()?, target.weight))),
            ),
        }
    }
}

/// Reads the targets in any of their forms.
struct AnyForm;

impl<'de> Visitor<'de> for AnyForm {
    type Value = Vec<Target>;

    fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("a cluster, an address, a map of clusters to weights, or a list of targets")
    }

    fn visit_str<E: Error>(self, text: &str) -> Result<Self::Value, E> {
        Ok(vec![Target::cluster(text.parse().map_err(E::custom)?, 1)])
    }

    fn visit_map<A: MapAccess<'de>>(self, mut input: A) -> Result<Self::Value, A::Error> {
        let (mut targets, mut port, mut subset) = (Vec::new(), None, None);
        while let Some(key) = input.next_key::<ClusterRef>()? {
            if key.to_string() == SUBSET_KEY {
                match input.next_value()? {
                    SubsetEntry::Weight(weight) => targets.push(Target::cluster(key, weight)),
                    SubsetEntry::Labels(labels) => subset = Some(labels),
                }
                continue;
            }
            if key.to_string() == PORT_KEY {
                port = Some((key, input.next_value::<TextOrNumber>()?.0));
                continue;
            }
            if key.to_string() != SERVICE_KEY {
                targets.push(Target::cluster(key, input.next_value()?));
                continue;
            }
            let TextOrNumber(value) = input.next_value()?;
            targets.push(match value.parse() {
                Ok(weight) => Target::cluster(key, weight),
                Err(_) => Target {
                    cluster: None,
                    service: Some(value.parse().map_err(A::Error::custom)?),
                    port: None,
                    subset: BTreeMap::new(),
                    weight: 1,
                },
            });
        }
        if let Some((key, value)) = port {
            match (
                targets.iter_mut().find(|it| it.service.is_some()),
                value.parse(),
            ) {
                (Some(target), _) => target.port = Some(value.parse().map_err(A::Error::custom)?),
                (None, Ok(weight)) => targets.push(Target::cluster(key, weight)),
                (None, Err(_)) => return Err(A::Error::custom(PORT_WITHOUT_SERVICE)),
            }
        }
        if let Some(labels) = subset {
            let target = targets.iter_mut().find(|it| it.service.is_some());
            let target = target.ok_or_else(|| A::Error::custom(SUBSET_WITHOUT_SERVICE))?;
            target.subset = labels;
        }
        if targets.len() > 1 && targets.iter().any(|target| target.service.is_some()) {
            return Err(A::Error::custom(
                "`service: NAME` stands alone in a map; write a list, such as [{ service: api, \
                 weight: 9 }, { cluster: old }]",
            ));
        }
        Ok(targets)
    }

    fn visit_seq<A: SeqAccess<'de>>(self, input: A) -> Result<Self::Value, A::Error> {
        Vec::deserialize(SeqAccessDeserializer::new(input))
    }
}

impl<'de> Deserialize<'de> for Targets {
    fn deserialize<D: Deserializer<'de>>(input: D) -> Result<Self, D::Error> {
        let mut targets = input.deserialize_any(AnyForm)?;
        if targets
            .iter()
            .any(|it| it.port.is_some() && it.service.is_none())
        {
            return Err(D::Error::custom(PORT_WITHOUT_SERVICE));
        }
        if targets.iter().any(|target| target.destination().is_none()) {
            return Err(D::Error::custom(
                "a target needs exactly one of `cluster` and `service`; set one",
            ));
        }
        targets.sort_unstable();
        let keys = targets.iter().map(|target| {
            (
                &target.cluster,
                &target.service,
                &target.port,
                &target.subset,
            )
        });
        if keys.collect::<BTreeSet<_>>().len() < targets.len() {
            return Err(D::Error::custom(
                "a cluster is listed twice with the same subset; add up the weights",
            ));
        }
        let weights = targets.iter().map(|target| u64::from(target.weight));
        let total: u64 = weights.sum();
        if total == 0 {
            return Err(D::Error::custom(
                "no cluster has a weight above 0; set at least one",
            ));
        }
        if u32::try_from(total).is_err() {
            return Err(D::Error::custom(
                "the weights sum to more than 4294967295; use smaller ones",
            ));
        }
        // Canonicalize the weight of a single target, which has no effect.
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
        let cluster = generator.subschema_for::<ClusterRef>();
        let target = generator.subschema_for::<Target>();
        json_schema!({
            "description": "A cluster, clusters with their weights, `{ service: NAME }`, or a list of targets. \
                An address such as `localhost:3000` or `\"[::1]:3000\"` stands for a Cluster with that \
                endpoint and default settings, which metrics and reports name `address:HOST:PORT`.",
            "oneOf": [
                cluster,
                {
                    "type": "object", "minProperties": 1,
                    "additionalProperties": { "type": "integer", "minimum": 0, "maximum": 4294967295u32 },
                },
                {
                    "type": "object", "required": [SERVICE_KEY], "additionalProperties": false,
                    "properties": {
                        "service": { "type": "string" },
                        "port": { "type": ["string", "integer"] },
                        "subset": { "type": "object", "additionalProperties": { "type": "string" } },
                    },
                },
                { "type": "array", "minItems": 1, "items": target },
            ],
        })
    }
}

/// One weighted target.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
pub struct Target {
    /// The cluster, or a `host:port`. Required unless `service` is set.
    ///
    /// Default: none.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub cluster: Option<ClusterRef>,
    /// The Service, in place of `cluster`. A listener calls it with the identity `edge`.
    ///
    /// Default: none.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub service: Option<Reference>,
    /// The port of the Service.
    ///
    /// Default: its default port, or in a VirtualHost for `NAME.skein:PORT`, that number.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub port: Option<PortRef>,
    /// Uses only the endpoints with these labels, such as `{ version: v2 }`. They are merged with
    /// the route's `subset`, and the result must match one of the cluster's `subsets`. A Service
    /// has a subset for every single label.
    ///
    /// Default: the route's `subset`.
    #[serde(default, skip_serializing_if = "is_default")]
    pub subset: BTreeMap<String, String>,
    /// The relative weight.
    ///
    /// Default: `1`.
    #[serde(default = "default_one")]
    pub weight: u32,
}

impl Target {
    fn cluster(cluster: ClusterRef, weight: u32) -> Self {
        Self {
            cluster: Some(cluster),
            service: None,
            port: None,
            subset: BTreeMap::new(),
            weight,
        }
    }

    /// The Cluster that it names, or the implicit cluster of its address.
    pub fn cluster_reference(&self) -> Option<&Reference> {
        self.cluster.as_ref().map(ClusterRef::reference)
    }

    fn destination(&self) -> Option<Destination<'_>> {
        Destination::either(self.cluster_reference(), self.service.as_ref())?
            .with_port(self.port.as_ref())
    }

    /// The route's subset labels, overridden by this target's.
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

/// The `subset` of a route, which applies to all its targets.
pub(crate) struct RouteSubset<'a> {
    pub(crate) labels: &'a BTreeMap<String, String>,
    /// The path of the field.
    pub(crate) path: String,
}

impl Targets {
    pub(crate) fn validate(&self, at: Validator<'_>) {
        for Target {
            cluster: _,
            service: _,
            port: _,
            subset,
            weight: _,
        } in self.iter()
        {
            at.label_names(subset);
        }
    }

    /// One dependency per target. `path` is the path of the `to` field.
    pub(crate) fn references<'a>(
        &'a self,
        namespace: &Arc<str>,
        path: &str,
        traffic: Traffic,
        route_subset: Option<&RouteSubset<'a>>,
    ) -> Vec<Dependency<'a>> {
        let dependency = |target: &'a Target| {
            let destination = target.destination()?;
            let dependency = destination.dependency(namespace, path.to_owned(), traffic);
            let labels = match route_subset {
                Some(subset) => target.effective_subset(subset.labels),
                None => Cow::Borrowed(&target.subset),
            };
            if labels.is_empty() {
                return Some(dependency);
            }
            let inherited = route_subset.filter(|_| target.subset.is_empty());
            let path = inherited.map(|subset| subset.path.clone());
            Some(dependency.require_at(path, move |_, cluster| check_subset(cluster, &labels)))
        };
        self.iter().filter_map(dependency).collect()
    }

    /// `None` if a cluster with a weight above 0 is missing.
    pub(crate) fn compile(
        &self,
        route_subset: &BTreeMap<String, String>,
        context: &CompileContext<'_>,
    ) -> Option<Split> {
        let mut total = 0;
        let (mut targets, mut zero_weight) = (Vec::new(), Vec::new());
        for target in self.iter() {
            let Target {
                cluster: _,
                service: _,
                port: _,
                subset: _,
                weight,
            } = target;
            let cluster = target.destination()?.resolve(context);
            if *weight == 0 {
                zero_weight.extend(cluster.map(|cluster| cluster.key.clone()));
                continue;
            }
            total += weight;
            let labels = target.effective_subset(route_subset);
            targets.push(SplitTarget {
                cumulative_weight: total,
                cluster: cluster?,
                subset: (!labels.is_empty()).then(|| Labels::from(&*labels)),
            });
        }
        Some(Split {
            targets: targets.into(),
            total,
            zero_weight: zero_weight.into(),
        })
    }
}

/// A subset that the cluster does not define would always use the fallback.
pub(crate) fn check_subset(
    cluster: &Resource,
    labels: &BTreeMap<String, String>,
) -> Option<String> {
    if implicit_endpoint(cluster.metadata.name.as_str()).is_some() {
        return Some("an address has no subsets; remove `subset`, or use a Cluster".to_owned());
    }
    let subsets = match &cluster.spec {
        Spec::Cluster(spec) => spec.subsets.as_ref(),
        Spec::Service(spec) if labels.len() > 1 => spec.subsets.as_ref(),
        _ => return None,
    };
    if subsets.is_some_and(|subsets| subsets.has_key(labels)) {
        return None;
    }
    let names: Vec<&str> = labels.keys().map(String::as_str).collect();
    Some(format!(
        "{} has no subset key [{}]; add this list to its `subsets.keys`, or use other labels",
        cluster.id(),
        names.join(", ")
    ))
}

/// A weighted choice among clusters; at least one has a weight above 0.
#[derive(Debug, Clone)]
pub struct Split {
    /// The targets with a weight above 0, in ascending order of cumulative weight. The last one's
    /// is `total`.
    pub targets: Box<[SplitTarget]>,
    /// The sum of the weights.
    pub total: u32,
    /// The keys of clusters with weight 0. They get no new traffic, but open connections are not
    /// drained.
    pub zero_weight: Box<[Arc<str>]>,
}

impl Split {
    /// Sends everything to one cluster.
    pub fn single(cluster: &Arc<Cluster>) -> Self {
        let target = SplitTarget {
            cumulative_weight: 1,
            cluster: cluster.clone(),
            subset: None,
        };
        Self {
            targets: [target].into(),
            total: 1,
            zero_weight: Box::default(),
        }
    }

    /// The target for `draw`, which must be uniform in `0..total`.
    pub fn choose(&self, draw: u32) -> &SplitTarget {
        let at = self
            .targets
            .partition_point(|target| target.cumulative_weight <= draw);
        &self.targets[at.min(self.targets.len() - 1)]
    }

    /// Whether the split names the cluster with this key, even with weight 0.
    pub fn references_cluster(&self, cluster: &str) -> bool {
        let mut chosen = self.targets.iter().map(|target| &target.cluster.key);
        chosen.any(|key| **key == *cluster) || self.zero_weight.iter().any(|key| **key == *cluster)
    }

    /// Whether a connection to `cluster` may stay open: the split names that cluster, or has
    /// exchanged an address and a Cluster that lists it.
    pub fn leads_to(&self, cluster: &Cluster) -> bool {
        self.references_cluster(&cluster.key)
            || self.targets.iter().any(|it| it.cluster.replaces(cluster))
    }

    /// The targets with their individual weights.
    pub fn shares(&self) -> impl Iterator<Item = (&SplitTarget, u32)> {
        self.targets.iter().scan(0, |before, target| {
            let weight = target.cumulative_weight - *before;
            *before = target.cumulative_weight;
            Some((target, weight))
        })
    }
}

impl fmt::Display for Split {
    /// The clusters, with their subsets and weights where there are several.
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        for (index, (target, weight)) in self.shares().enumerate() {
            let comma = if index > 0 { ", " } else { "" };
            write!(f, "{comma}{}", target.cluster.name)?;
            if self.targets.len() > 1 {
                if let Some(subset) = &target.subset {
                    write!(f, " ({subset})")?;
                }
                write!(f, " {weight}")?;
            }
        }
        Ok(())
    }
}

/// One target of a [`Split`].
#[derive(Debug, Clone)]
pub struct SplitTarget {
    /// The sum of the weights up to and including this target.
    pub cumulative_weight: u32,
    /// The cluster.
    pub cluster: Arc<Cluster>,
    /// The labels that select a subset of the endpoints; `None` uses all.
    pub subset: Option<Labels>,
}
