//! The `Segment` kind: a group of services that calls enter and leave only by an explicit rule.

use std::collections::BTreeMap;
use std::net::IpAddr;
use std::sync::Arc;

use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

use super::{Kind, ResourceKind};
use crate::kind::context::CompileContext;
use crate::kind::dependency::Dependency;
use crate::kind::resource::Metadata;
use crate::validation::Validator;
use crate::value::is_default;
use crate::value::labels::Labels;
use crate::value::name::Name;
use crate::value::network::{Network, NetworkSet};

/// A group of services: those that meet all its conditions. A call into or out of it needs an
/// Authorization that names the caller. Segments are mesh-wide, so their namespace is `default`.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
pub struct SegmentSpec {
    /// The Service must be in one of these namespaces.
    ///
    /// Default: `[default]` if `service_labels` is set, otherwise any namespace.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub namespaces: Option<Vec<Name>>,
    /// The Service must have all of these labels.
    ///
    /// Default: any labels.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub service_labels: Option<BTreeMap<String, String>>,
    /// The address of the node that runs the instance must be in one of these ranges.
    ///
    /// Default: any node.
    #[serde(default, alias = "cidrs", skip_serializing_if = "Option::is_none")]
    pub networks: Option<Vec<Network>>,
    /// Only logs and counts the calls that the segment would deny.
    ///
    /// Default: `false`.
    #[serde(default, skip_serializing_if = "is_default")]
    pub dry_run: bool,
}

impl ResourceKind for SegmentSpec {
    const KIND: Kind = Kind::Segment;
    type Compiled = Segment;

    fn validate(&self, metadata: &Metadata, at: Validator<'_>) {
        let Self {
            namespaces,
            service_labels,
            networks,
            dry_run: _,
        } = self;
        at.field("namespace").reject_if(
            metadata.namespace != Name::default(),
            "Segments are mesh-wide; write `namespace: default`, and list the members' namespaces \
             in `namespaces`",
        );
        at.field("nodes").reject_if(
            metadata.nodes.is_some(),
            "Segments are mesh-wide; remove `nodes`, and select nodes with `networks`",
        );
        at.reject_if(
            namespaces.is_none() && service_labels.is_none() && networks.is_none(),
            "the segment has no members; set `namespaces`, `service_labels` or `networks`",
        );
        for (field, length) in [
            ("namespaces", namespaces.as_ref().map(Vec::len)),
            ("service_labels", service_labels.as_ref().map(BTreeMap::len)),
            ("networks", networks.as_ref().map(Vec::len)),
        ] {
            at.field(field).reject_if(
                length == Some(0),
                "the condition is empty; add a value, or remove the condition",
            );
        }
        at.field("namespaces").unique(namespaces.iter().flatten());
        at.field("networks").unique(networks.iter().flatten());
        if let Some(labels) = service_labels {
            at.field("service_labels").label_names(labels);
        }
    }

    fn references(&self, _: &Arc<str>) -> Vec<Dependency<'_>> {
        Vec::new()
    }

    fn compile(&self, context: &CompileContext<'_>) -> Option<Segment> {
        Some(Segment::new(self, &context.resource.metadata.name))
    }

    fn lint(&self, context: &CompileContext<'_>, at: Validator<'_>) {
        at.field("labels").reject_if(
            self.service_labels.is_none() && !context.resource.metadata.labels.is_empty(),
            "these label the Segment itself; to select Services, write `service_labels`",
        );
    }
}

/// The compiled form of [`SegmentSpec`].
#[derive(Debug)]
pub struct Segment {
    /// The name.
    pub name: Name,
    /// Denials are only logged and counted.
    pub dry_run: bool,
    pub(crate) namespaces: Option<Box<[Name]>>,
    pub(crate) labels: Labels,
    /// The ranges that a member's node must be in; `None` for any node.
    pub networks: Option<NetworkSet>,
    /// The reason that is logged for a call that may not cross.
    pub(crate) denial: Box<str>,
}

/// One end of a call, as segments see it.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Workload<'a> {
    pub(crate) namespace: &'a str,
    /// `None` if the Service has none.
    pub(crate) labels: Option<&'a Labels>,
    /// The address of its node.
    pub(crate) address: IpAddr,
}

impl Segment {
    pub(crate) fn new(spec: &SegmentSpec, name: &Name) -> Self {
        let SegmentSpec {
            namespaces,
            service_labels,
            networks,
            dry_run,
        } = spec;
        let own_namespace = || {
            service_labels
                .as_ref()
                .map(|_| Box::from([Name::default()]))
        };
        Self {
            name: name.clone(),
            dry_run: *dry_run,
            namespaces: namespaces.as_deref().map(Box::from).or_else(own_namespace),
            labels: service_labels
                .as_ref()
                .map(Labels::from)
                .unwrap_or_default(),
            networks: networks.as_deref().map(NetworkSet::new),
            denial: format!("Segment/{name}: no allow rule names the caller").into(),
        }
    }

    pub(crate) fn contains(&self, workload: Workload<'_>) -> bool {
        let mut networks = self.networks.iter();
        self.selects(workload.namespace, workload.labels)
            && networks.all(|networks| networks.contains(workload.address))
    }

    /// Whether a Service is a member, at least on the nodes in `networks`.
    pub(crate) fn selects(&self, namespace: &str, labels: Option<&Labels>) -> bool {
        self.spans(namespace)
            && (self.labels.is_empty() || labels.is_some_and(|it| self.labels.is_subset_of(it)))
    }

    /// The same for the labels of a Service as they are written.
    pub fn selects_written(&self, namespace: &str, labels: &BTreeMap<String, String>) -> bool {
        let agrees = |name: &Arc<str>| {
            labels.get(&**name).map(String::as_str) == self.labels.value(name).map(|it| &**it)
        };
        self.spans(namespace) && self.labels.names().all(agrees)
    }

    fn spans(&self, namespace: &str) -> bool {
        let is_listed = |names: &[Name]| names.iter().any(|name| name.as_str() == namespace);
        self.namespaces.as_deref().is_none_or(is_listed)
    }
}
