//! The resource kinds, and the trait that each of them implements.
//!
//! To add a kind, implement [`ResourceKind`] for its spec in a submodule, and add it to
//! the `kinds!` list below. Parsing, linking and the JSON Schema then handle it generically.

pub(crate) mod authorization;
pub(crate) mod cluster;
mod consent;
pub(crate) mod context;
pub(crate) mod defaults;
pub(crate) mod dependency;
pub mod filter;
pub(crate) mod key_policy;
pub(crate) mod listener;
pub(crate) mod plugin;
pub(crate) mod resource;
pub(crate) mod rollout_policy;
pub(crate) mod secret;
pub(crate) mod segment;
pub(crate) mod service;
pub(crate) mod settings;
pub(crate) mod split;
pub(crate) mod virtual_host;

use std::any::Any;
use std::fmt;
use std::str::FromStr;
use std::sync::Arc;

use proxy_syntax::decode::{FieldError, Input, decode};
use proxy_syntax::suggest;
use proxy_syntax::tree::Node;
use schemars::{JsonSchema, Schema, SchemaGenerator};
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};

use crate::validation::Validator;
use authorization::AuthorizationSpec;
use cluster::ClusterSpec;
use context::{CompileContext, Output};
use defaults::DefaultsSpec;
use dependency::{Claim, Dependency, IsWanted};
use key_policy::KeyPolicySpec;
use listener::ListenerSpec;
use plugin::PluginSpec;
use resource::Metadata;
use rollout_policy::RolloutPolicySpec;
use secret::SecretSpec;
use segment::SegmentSpec;
use service::ServiceSpec;
use settings::SettingsSpec;
use virtual_host::VirtualHostSpec;

kinds! {
    /// Mesh-wide settings.
    Defaults(DefaultsSpec),
    /// A certificate and its key, trusted CAs, or values such as passwords.
    Secret(SecretSpec),
    /// A WebAssembly module for `wasm` filters.
    Plugin(PluginSpec),
    /// A group of upstream endpoints.
    Cluster(Box<ClusterSpec>),
    /// A workload that other services call by name.
    Service(Box<ServiceSpec>),
    /// The routes for a set of domains.
    VirtualHost(VirtualHostSpec),
    /// An address to bind.
    Listener(ListenerSpec),
    /// How config changes are staged and judged.
    RolloutPolicy(RolloutPolicySpec),
    /// A group of services that calls enter and leave only by an explicit rule.
    Segment(SegmentSpec),
    /// Which callers may call a service.
    Authorization(AuthorizationSpec),
    /// The environment variables and files of a service.
    Settings(SettingsSpec),
    /// The history, format and size limit of an application's keys.
    KeyPolicy(KeyPolicySpec),
}

/// The behavior of one resource kind, implemented by its spec.
pub(crate) trait ResourceKind: DeserializeOwned + JsonSchema {
    const KIND: Kind;
    /// The compiled form, which is the same for every node.
    type Compiled: Any + Send + Sync;

    /// Checks the resource on its own.
    fn validate(&self, metadata: &Metadata, at: Validator<'_>);

    /// The resources that this one refers to, with its requirements on each.
    fn references(&self, namespace: &Arc<str>) -> Vec<Dependency<'_>>;

    /// The references whose target is wanted. A kind with long lists avoids building the others.
    fn references_to(&self, namespace: &Arc<str>, is_wanted: IsWanted<'_>) -> Vec<Dependency<'_>> {
        let mut all = self.references(namespace);
        all.retain(|it| is_wanted(&it.target));
        all
    }

    /// Compiles the resource. Returns `None` if a reference is unresolved, which linking reports.
    fn compile(&self, context: &CompileContext<'_>) -> Option<Self::Compiled>;

    /// What this resource cannot share with another one on the same node, such as a port.
    fn claims(&self) -> Vec<Claim<'_>> {
        Vec::new()
    }

    /// Checks the compiled resource. Runs after every compilation.
    fn verify(&self, _context: &CompileContext<'_>, _at: Validator<'_>) {}

    /// Reports harmless problems in the compiled resource. Runs when the resource itself changes.
    fn lint(&self, _context: &CompileContext<'_>, _at: Validator<'_>) {}
}

/// Defines [`Kind`] and [`Spec`] from the list of kinds, and dispatches to [`ResourceKind`].
macro_rules! kinds {
    ($($(#[$doc:meta])* $kind:ident($spec:ty),)*) => {
        /// The kind of a resource. Kinds are compiled in this order, so a compiled resource can
        /// embed those of earlier kinds.
        #[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
        pub enum Kind {
            $($(#[$doc])* $kind,)*
        }

        /// The fields of a resource that are specific to its kind.
        #[derive(Debug, Clone, PartialEq, Eq, Serialize)]
        #[serde(untagged)]
        pub enum Spec {
            $($(#[$doc])* $kind($spec),)*
        }

        impl Kind {
            /// All kinds.
            pub const ALL: [Self; [$(stringify!($kind)),*].len()] = [$(Self::$kind),*];

            /// The name, as in `kind: Listener`.
            pub const fn as_str(self) -> &'static str {
                match self {
                    $(Self::$kind => stringify!($kind),)*
                }
            }

            /// Decodes a spec of this kind. See [`decode`] for `common_fields`.
            pub(crate) fn decode(
                self,
                node: &Node,
                common_fields: &'static [&'static str],
                input: Input,
            ) -> Result<Spec, Vec<FieldError>> {
                match self {
                    $(Self::$kind => decode(node, common_fields, input).map(Spec::$kind),)*
                }
            }

            pub(crate) fn spec_schema(self, generator: &mut SchemaGenerator) -> Schema {
                match self {
                    $(Self::$kind => <$spec>::json_schema(generator),)*
                }
            }
        }

        impl Spec {
            pub(crate) fn kind(&self) -> Kind {
                match self {
                    $(Self::$kind(_) => Kind::$kind,)*
                }
            }

            pub(crate) fn validate(&self, metadata: &Metadata, at: Validator<'_>) {
                match self {
                    $(Self::$kind(spec) => spec.validate(metadata, at),)*
                }
            }

            /// The resources that this one refers to, from `namespace`.
            pub fn references(&self, namespace: &Arc<str>) -> Vec<Dependency<'_>> {
                match self {
                    $(Self::$kind(spec) => spec.references(namespace),)*
                }
            }

            /// The same, but only those whose target is wanted.
            pub fn references_to(
                &self,
                namespace: &Arc<str>,
                is_wanted: IsWanted<'_>,
            ) -> Vec<Dependency<'_>> {
                match self {
                    $(Self::$kind(spec) => spec.references_to(namespace, is_wanted),)*
                }
            }

            pub(crate) fn compile(&self, context: &CompileContext<'_>) -> Option<Output> {
                match self {
                    $(Self::$kind(spec) => spec.compile(context).map(Output::new),)*
                }
            }

            pub(crate) fn claims(&self) -> Vec<Claim<'_>> {
                match self {
                    $(Self::$kind(spec) => spec.claims(),)*
                }
            }

            pub(crate) fn verify(&self, context: &CompileContext<'_>, at: Validator<'_>) {
                match self {
                    $(Self::$kind(spec) => spec.verify(context, at),)*
                }
            }

            pub(crate) fn lint(&self, context: &CompileContext<'_>, at: Validator<'_>) {
                match self {
                    $(Self::$kind(spec) => spec.lint(context, at),)*
                }
            }
        }
    };
}
use kinds;

impl Kind {
    /// Whether a mesh has at most one resource of this kind, which therefore needs no name.
    pub fn is_singleton(self) -> bool {
        matches!(self, Self::Defaults | Self::RolloutPolicy)
    }

    /// The kind with exactly this name.
    fn from_exact(name: &str) -> Option<Self> {
        Self::ALL.into_iter().find(|kind| kind.as_str() == name)
    }

    /// The remedy for an unknown kind.
    pub(crate) fn suggest(name: &str) -> String {
        suggest(name, &Self::ALL.map(Self::as_str))
    }
}

impl fmt::Display for Kind {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(self.as_str())
    }
}

/// The text is not a resource kind.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("`{word}` is not a kind; {remedy}")]
pub struct ParseKindError {
    word: String,
    remedy: String,
}

impl FromStr for Kind {
    type Err = ParseKindError;

    /// Accepts any case, optional `-` or `_`, and the plural.
    fn from_str(text: &str) -> Result<Self, ParseKindError> {
        let plain = |word: &str| word.to_ascii_lowercase().replace(['-', '_'], "");
        let word = plain(text);
        let is_valid = |kind: &Self| {
            let known = plain(kind.as_str());
            let plural = match known.strip_suffix('y') {
                Some(stem) => format!("{stem}ies"),
                None => format!("{known}s"),
            };
            word == known || word == plural
        };
        Self::ALL
            .into_iter()
            .find(is_valid)
            .ok_or_else(|| ParseKindError {
                word: text.to_owned(),
                remedy: Self::suggest(text),
            })
    }
}
