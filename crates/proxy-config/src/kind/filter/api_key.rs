//! The settings of the `api_key` filter.

use std::fmt;

use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

use super::FilterSettings;
use crate::kind::context::CompileContext;
use crate::validation::Validator;

/// Requires an API key.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
pub struct ApiKeySpec {}

impl FilterSettings for ApiKeySpec {
    type Compiled = ApiKey;

    fn validate(&self, at: Validator<'_>) {
        at.reject("this filter is not available yet; remove it");
    }

    fn compile(&self, _: &CompileContext<'_>) -> Option<ApiKey> {
        Some(ApiKey {})
    }
}

/// The compiled form of [`ApiKeySpec`].
#[derive(Debug, PartialEq, Eq)]
pub struct ApiKey {}

impl fmt::Display for ApiKey {
    fn fmt(&self, _: &mut fmt::Formatter<'_>) -> fmt::Result {
        Ok(())
    }
}
