//! The settings of the `ext_authz` filter.

use std::fmt;

use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

use super::FilterSettings;
use crate::kind::context::CompileContext;
use crate::validation::Validator;

/// Asks an external service to authorize each request.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
pub struct ExtAuthzSpec {}

impl FilterSettings for ExtAuthzSpec {
    type Compiled = ExtAuthz;

    fn validate(&self, at: Validator<'_>) {
        at.reject("this filter is not available yet; remove it");
    }

    fn compile(&self, _: &CompileContext<'_>) -> Option<ExtAuthz> {
        Some(ExtAuthz {})
    }
}

/// The compiled form of [`ExtAuthzSpec`].
#[derive(Debug, PartialEq, Eq)]
pub struct ExtAuthz {}

impl fmt::Display for ExtAuthz {
    fn fmt(&self, _: &mut fmt::Formatter<'_>) -> fmt::Result {
        Ok(())
    }
}
