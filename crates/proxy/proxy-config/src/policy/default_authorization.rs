//! What happens to calls to a service that no Authorization covers.

use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

use crate::validation::Validator;
use crate::value::is_default;

/// What happens to calls to a service that no Authorization covers.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default, Serialize, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
pub struct DefaultAuthorizationSpec {
    /// Whether such calls are allowed.
    pub default: DefaultAction,
    /// Only logs and counts the calls that `deny` would deny.
    ///
    /// Default: `false`.
    #[serde(default, skip_serializing_if = "is_default")]
    pub dry_run: bool,
}

/// The decision for a call to a service that no Authorization covers.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "snake_case")]
pub enum DefaultAction {
    /// Allow it, unless it crosses the boundary of a Segment.
    #[default]
    Allow,
    /// Deny it.
    Deny,
}

impl DefaultAuthorizationSpec {
    pub(crate) fn validate(self, at: Validator<'_>) {
        let Self { default, dry_run } = self;
        at.field("dry_run").reject_if(
            dry_run && default == DefaultAction::Allow,
            "`allow` denies nothing, so a dry run counts nothing; set `default: deny`",
        );
    }
}
