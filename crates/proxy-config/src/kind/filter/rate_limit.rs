//! The settings of the `rate_limit` filter.

use std::fmt;

use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

use super::FilterSettings;
use crate::kind::context::CompileContext;
use crate::validation::Validator;

/// Limits the rate of requests.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
pub struct RateLimitSpec {}

impl FilterSettings for RateLimitSpec {
    type Compiled = RateLimit;

    fn validate(&self, at: Validator<'_>) {
        at.reject("this filter is not available yet; remove it");
    }

    fn compile(&self, _: &CompileContext<'_>) -> Option<RateLimit> {
        Some(RateLimit {})
    }
}

/// The compiled form of [`RateLimitSpec`].
#[derive(Debug, PartialEq, Eq)]
pub struct RateLimit {}

impl fmt::Display for RateLimit {
    fn fmt(&self, _: &mut fmt::Formatter<'_>) -> fmt::Result {
        Ok(())
    }
}
