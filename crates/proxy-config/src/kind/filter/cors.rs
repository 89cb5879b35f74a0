//! The settings of the `cors` filter.

use std::fmt;

use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

use super::FilterSettings;
use crate::kind::context::CompileContext;
use crate::validation::Validator;

/// Responds to CORS preflight requests, and adds CORS headers to responses.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
pub struct CorsSpec {}

impl FilterSettings for CorsSpec {
    type Compiled = Cors;

    fn validate(&self, at: Validator<'_>) {
        at.reject("this filter is not available yet; remove it");
    }

    fn compile(&self, _: &CompileContext<'_>) -> Option<Cors> {
        Some(Cors {})
    }
}

/// The compiled form of [`CorsSpec`].
#[derive(Debug, PartialEq, Eq)]
pub struct Cors {}

impl fmt::Display for Cors {
    fn fmt(&self, _: &mut fmt::Formatter<'_>) -> fmt::Result {
        Ok(())
    }
}
