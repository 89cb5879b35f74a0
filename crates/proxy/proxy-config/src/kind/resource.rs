//! What all resources have in common: identity, metadata and the canonical stored form.

use std::collections::BTreeMap;
use std::fmt;
use std::sync::Arc;

use model::CONFIG_PREFIX;
use proxy_syntax::decode::FieldError;
use proxy_syntax::{Diagnostic, EXPOSED_PRIVATE_KEY, Location};
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

use super::{Kind, Spec};
use crate::validation::Report;
use crate::value::is_default;
use crate::value::name::{Name, ResourceName};
use crate::value::selector::NodeSelector;

/// The schema version of the stored form.
pub(crate) const SCHEMA: u32 = 1;
/// The maximum size of a resource's canonical JSON. It is below the store's request size limit.
pub const RESOURCE_BYTES_MAX: usize = 1 << 20;

/// The unique identity of a resource.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct ResourceId {
    /// The kind.
    pub kind: Kind,
    /// The namespace and name.
    pub name: ResourceName,
}

impl ResourceId {
    /// The key in the store.
    pub fn key(&self) -> String {
        format!(
            "{CONFIG_PREFIX}{}/{}/{}",
            self.name.namespace, self.kind, self.name.name
        )
    }

    /// Parses a store key; `None` if it is not a resource key.
    pub fn from_key(key: &str) -> Option<Self> {
        let mut parts = key.strip_prefix(CONFIG_PREFIX)?.split('/');
        let namespace: Name = parts.next()?.parse().ok()?;
        let kind = Kind::from_exact(parts.next()?)?;
        let name: Name = parts.next()?.parse().ok()?;
        let name = ResourceName {
            namespace: namespace.shared().clone(),
            name: name.shared().clone(),
        };
        parts.next().is_none().then_some(Self { kind, name })
    }
}

impl fmt::Display for ResourceId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}/{}", self.kind, self.name)
    }
}

/// What all kinds have in common.
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
pub struct Metadata {
    /// The namespace.
    ///
    /// Default: `default`.
    #[serde(default, skip_serializing_if = "is_default")]
    pub namespace: Name,
    /// The name, unique per kind and namespace. Optional for `Defaults` and `RolloutPolicy`.
    pub name: Name,
    /// Labels by which users and tools select resources.
    ///
    /// Default: none.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub labels: BTreeMap<String, String>,
    /// Free-form notes for users and tools.
    ///
    /// Default: none.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub annotations: BTreeMap<String, String>,
    /// The set of files that the resource belongs to. `skein apply --owner NAME` sets it, and
    /// `--prune` deletes the owner's resources that are no longer in its files.
    ///
    /// Default: none.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub owner: Option<Name>,
    /// The nodes on which the resource applies. Not allowed for `Defaults`, `Secret`, `Plugin`,
    /// `Settings`, `KeyPolicy` and `RolloutPolicy`. For a `Service`, the nodes that may run it.
    ///
    /// Default: all nodes, but only the servers for a `Service` that has Secrets or `keys`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub nodes: Option<NodeSelector>,
}

/// A resource that is valid on its own. [`validate_config`](crate::validate_config) checks it
/// against the others.
#[derive(Debug, Clone)]
pub struct Resource {
    /// What all kinds have in common.
    pub metadata: Metadata,
    /// The fields of the kind.
    pub spec: Spec,
    /// The position in the input, if the resource was parsed from one. Ignored by comparisons.
    pub location: Option<Location>,
}

impl PartialEq for Resource {
    fn eq(&self, other: &Self) -> bool {
        self.metadata == other.metadata && self.spec == other.spec
    }
}

impl Eq for Resource {}

/// The stored form. `schema` comes first so that a reader sees the version before anything else.
#[derive(Serialize)]
struct Stored<'a> {
    /// `None` for a KeyPolicy, which has a field of this name.
    #[serde(skip_serializing_if = "Option::is_none")]
    schema: Option<u32>,
    kind: Kind,
    #[serde(flatten)]
    metadata: &'a Metadata,
    #[serde(flatten)]
    spec: &'a Spec,
}
impl Resource {
    /// The kind.
    pub fn kind(&self) -> Kind {
        self.spec.kind()
    }

    /// The namespace and name.
    pub fn name(&self) -> ResourceName {
        ResourceName {
            namespace: self.metadata.namespace.shared().clone(),
            name: self.metadata.name.shared().clone(),
        }
    }

    /// The kind, namespace and name.
    pub fn id(&self) -> ResourceId {
        ResourceId {
            kind: self.kind(),
            name: self.name(),
        }
    }

    /// The key in the store.
    pub fn key(&self) -> String {
        self.id().key()
    }

    /// Whether one of its fields refers to `target`.
    pub fn refers_to(&self, target: &ResourceId) -> bool {
        let references = self.spec.references(self.namespace());
        references.iter().any(|it| it.target == *target)
    }

    /// The owner's name, if the resource has one.
    pub fn owner(&self) -> Option<&str> {
        self.metadata.owner.as_ref().map(Name::as_str)
    }

    /// This resource with another owner, or with none.
    #[must_use]
    pub fn with_owner(mut self, owner: Option<Name>) -> Self {
        self.metadata.owner = owner;
        self
    }

    /// The stored form: fields in a fixed order, defaults omitted, and durations and sizes in their
    /// largest whole unit. Equal resources have identical bytes.
    pub fn canonical_json(&self) -> Vec<u8> {
        serde_json::to_vec(&self.stored()).expect("every field has a JSON form")
    }

    /// The canonical form as YAML, for users to edit and apply.
    pub fn to_yaml(&self) -> String {
        // Go through JSON values, so that strings that YAML would read as another type are quoted.
        let value = serde_json::to_value(self.stored()).expect("every field has a JSON form");
        serde_saphyr::to_string(&value).expect("every JSON value has a YAML form")
    }

    /// The stored form, for any serializer.
    pub fn stored(&self) -> impl Serialize {
        Stored {
            schema: (self.kind() != Kind::KeyPolicy).then_some(SCHEMA),
            kind: self.kind(),
            metadata: &self.metadata,
            spec: &self.spec,
        }
    }

    /// The namespace.
    pub fn namespace(&self) -> &Arc<str> {
        self.metadata.namespace.shared()
    }

    /// Validates the resource on its own.
    pub(crate) fn validate(&self) -> Report {
        let Metadata {
            namespace: _,
            name: _,
            labels,
            annotations,
            owner: _,
            nodes: _,
        } = &self.metadata;
        Report::collect(|at| {
            for (field, values) in [("labels", labels), ("annotations", annotations)] {
                at.field(field).reject_if(
                    values
                        .values()
                        .any(|text| text.contains("PRIVATE KEY-----")),
                    EXPOSED_PRIVATE_KEY,
                );
            }
            self.spec.validate(&self.metadata, at);
        })
    }

    /// An error for each field that has no effect, but that version 0.1 accepted. Call it only for
    /// resources that are about to be written: stored ones must keep loading after an upgrade.
    pub fn ignored_fields(&self) -> Vec<Diagnostic> {
        self.diagnostics(self.validate().ignored)
    }

    /// A diagnostic for the field at `path`, positioned at the start of this resource.
    pub(crate) fn diagnostic(&self, path: &str, text: &str) -> Diagnostic {
        Diagnostic::new(self.id().to_string(), path, text).at(self.location.clone())
    }

    pub(crate) fn diagnostics(&self, errors: Vec<FieldError>) -> Vec<Diagnostic> {
        let errors = errors.iter();
        errors
            .map(|error| self.diagnostic(&error.path, &error.text))
            .collect()
    }

    /// The nodes that compile the resource; `None` for all. Every node compiles every Service, to
    /// call it.
    pub fn nodes(&self) -> Option<&NodeSelector> {
        let nodes = self.metadata.nodes.as_ref();
        nodes.filter(|it| !it.is_all() && self.kind() != Kind::Service)
    }
}
