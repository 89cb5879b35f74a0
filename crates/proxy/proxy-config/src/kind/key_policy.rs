//! The `KeyPolicy` kind: rules for an application's keys. The proxy does not use it.
//!
//! The store's state machine reads `prefix`, `values` and `history.versions` from the stored form.

use std::sync::Arc;

use model::{RESERVED_PREFIX, SERVICE_KEYS_PREFIX, is_application_key};
use proxy_syntax::Diagnostic;
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

use super::{Kind, ResourceKind};
use crate::kind::context::CompileContext;
use crate::kind::dependency::{Claim, ClaimKey, Dependency};
use crate::kind::resource::Metadata;
use crate::kind::settings::checker::ValueChecker;
use crate::kind::settings::format::Format;
use crate::kind::settings::value::FileSchema;
use crate::validation::Validator;
use crate::value::name::Name;
use crate::value::units::{Size, Time};

const POLICIES_MAX: usize = 256;
const VERSIONS_MAX: u32 = 1000;

/// The history, format and size limit of an application's keys. A mesh has at most 256 policies,
/// all in the namespace `default`. They take effect at commit, even in a staged change.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
pub struct KeyPolicySpec {
    /// The prefix of the keys. If prefixes nest, a write must satisfy every policy, and the longest
    /// prefix with `history` decides what is kept. Below `/skein/`, only `/skein/keys/` is covered.
    pub prefix: String,
    /// Keeps earlier values, with their times and authors. Keys with leases have no history.
    ///
    /// Default: disabled.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub history: Option<KeyHistorySpec>,
    /// Declares that the values are JSON, so that `skein kv apply`, documents over HTTP and the
    /// `document` of templates keep their types. It implies `format: json`, and is refused while a
    /// stored value is not JSON.
    ///
    /// Default: the values are text.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schemars(extend("x-since" = "0.7"))]
    pub values: Option<KeyValues>,
    /// The format of every value. Empty values with a lease are exempt, as are the locks and
    /// elections of Skein, etcd, npm's `etcd3` and `etcd3gw`.
    ///
    /// Default: `json` with `values` or a `schema`, otherwise unchecked.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub format: Option<Format>,
    /// The JSON Schema that every value must satisfy.
    ///
    /// Default: none.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub schema: Option<FileSchema>,
    /// The limit on the total size of the current keys and values.
    ///
    /// Default: no limit.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub max_size: Option<Size>,
}

/// What the values of a prefix are.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "snake_case")]
pub enum KeyValues {
    /// Every value is JSON, so `false` and `"false"` differ.
    #[schemars(extend("x-since" = "0.7"))]
    Json,
}

/// How much history each key keeps.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
pub struct KeyHistorySpec {
    /// The number of earlier versions, 1 to 1000. A delete counts as a version.
    ///
    /// Default: `20`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub versions: Option<u32>,
    /// How long a value is kept after it was replaced or deleted.
    ///
    /// Default: no limit.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub max_age: Option<Time>,
}

impl KeyPolicySpec {
    /// Whether the policy restricts what a value may be.
    pub fn checks_values(&self) -> bool {
        self.values.is_some() || self.format.is_some() || self.schema.is_some()
    }

    /// Compiles the check of values, if the policy has one. It may block.
    ///
    /// # Errors
    /// The schema is invalid, or too expensive.
    pub fn checker(&self) -> Result<Option<ValueChecker>, String> {
        let schema = self.schema.as_ref().map(|it| &it.0);
        let is_json = schema.is_some() || self.values.is_some();
        let format = self.format.or_else(|| is_json.then_some(Format::Json));
        format.map(|it| ValueChecker::new(it, schema)).transpose()
    }
}

impl ResourceKind for KeyPolicySpec {
    const KIND: Kind = Kind::KeyPolicy;
    type Compiled = ();

    fn validate(&self, metadata: &Metadata, at: Validator<'_>) {
        let Self {
            prefix,
            history,
            values,
            format,
            schema,
            max_size,
        } = self;
        at.field("namespace").reject_if(
            metadata.namespace != Name::default(),
            "a KeyPolicy is mesh-wide; remove its namespace",
        );
        at.field("nodes").reject_if(
            metadata.nodes.is_some(),
            "a KeyPolicy is mesh-wide; remove `nodes`",
        );
        at.field("prefix").reject_if(
            !is_application_key(prefix.as_bytes()),
            format_args!(
                "these are Skein's own keys; use a prefix outside {RESERVED_PREFIX}, or within \
                 {SERVICE_KEYS_PREFIX}"
            ),
        );
        if let Some(KeyHistorySpec { versions, max_age }) = history {
            let at = at.field("history");
            at.field("versions").in_range(*versions, 1..=VERSIONS_MAX);
            at.field("max_age").nonzero_time(*max_age);
        }
        at.field("format").reject_if(
            values.is_some() && format.is_some_and(|it| it != Format::Json),
            "`values: json` implies the format `json`; remove one of the two fields",
        );
        // A stored number would be read as the version of the stored form.
        at.field("schema").reject_if(
            schema.as_ref().is_some_and(|it| it.0.is_number()),
            "a number is not a JSON Schema; write a map, such as `{ type: object }`",
        );
        at.field("max_size").reject_if(
            *max_size == Some(Size(0)),
            "size is zero; remove `max_size` for no limit",
        );
        at.warn_if(
            history.is_none() && max_size.is_none() && !self.checks_values(),
            "the policy has no effect; set `history: {}`, `values`, `format`, `schema` or `max_size`",
        );
    }

    fn references(&self, _: &Arc<str>) -> Vec<Dependency<'_>> {
        Vec::new()
    }

    fn claims(&self) -> Vec<Claim<'_>> {
        vec![Claim {
            key: ClaimKey::Prefix(self.prefix.clone()),
            path: "prefix".to_owned(),
            conflict: Box::new(|_, other| {
                Some(format!("{} has the same prefix; merge the two", other.id()))
            }),
        }]
    }

    fn compile(&self, _: &CompileContext<'_>) -> Option<()> {
        Some(())
    }
}

/// The error for a config with `count` policies, if that is too many.
pub(crate) fn count_error(count: usize) -> Option<Diagnostic> {
    (count > POLICIES_MAX).then(|| {
        let text = format!(
            "the config would have {count} key policies, more than the limit of {POLICIES_MAX}; \
             merge some under a shorter prefix"
        );
        Diagnostic::new("config", "", &text)
    })
}
