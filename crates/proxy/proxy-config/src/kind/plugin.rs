//! The `Plugin` kind: a name for a WebAssembly module in the store.

pub(crate) mod module;

use std::sync::Arc;

use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

use super::{Kind, ResourceKind, Spec};
use crate::kind::context::CompileContext;
use crate::kind::dependency::Dependency;
use crate::kind::resource::{Metadata, Resource};
use crate::validation::Validator;
use crate::value::name::ResourceName;
use crate::value::units::Size;
use module::{MODULE_BYTES_MAX, ModuleDigest, ModuleId};

/// A proxy-wasm module that `wasm` filters can run. `skein plugin add` uploads the module and
/// writes this resource.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
pub struct PluginSpec {
    /// The digest of the module, which must have been uploaded to this namespace.
    pub sha256: ModuleDigest,
    /// The size of the module, at most 32 MiB.
    pub size: Size,
}

/// A compiled plugin.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Plugin {
    /// The plugin's name.
    pub name: ResourceName,
    /// The SHA-256 digest of its module, in lower-case hexadecimal.
    pub sha256: Arc<str>,
}

impl ResourceKind for PluginSpec {
    const KIND: Kind = Kind::Plugin;
    type Compiled = Plugin;

    fn validate(&self, metadata: &Metadata, at: Validator<'_>) {
        let Self { sha256: _, size } = self;
        at.field("nodes").reject_if(
            metadata.nodes.is_some(),
            "a Plugin is available wherever it is used; remove `nodes`",
        );
        at.field("size")
            .in_range(Some(*size), Size(1)..=Size(MODULE_BYTES_MAX as u64));
    }

    fn references(&self, _: &Arc<str>) -> Vec<Dependency<'_>> {
        Vec::new()
    }

    fn compile(&self, context: &CompileContext<'_>) -> Option<Plugin> {
        Some(Plugin {
            name: context.resource.name(),
            sha256: self.sha256.as_str().into(),
        })
    }
}

impl Resource {
    /// The module of a Plugin; `None` for any other kind.
    pub fn module(&self) -> Option<ModuleId> {
        let Spec::Plugin(spec) = &self.spec else {
            return None;
        };
        Some(ModuleId {
            namespace: self.metadata.namespace.clone(),
            digest: spec.sha256.clone(),
        })
    }

    /// Whether a filter of this resource runs `plugin`.
    pub fn uses_plugin(&self, plugin: &ResourceName) -> bool {
        let references = self.spec.references(self.namespace());
        let mut targets = references.iter().map(|reference| &reference.target);
        targets.any(|target| target.kind == Kind::Plugin && target.name == *plugin)
    }
}
