//! The settings of the `jwt` filter.

use std::fmt;

use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

use super::FilterSettings;
use crate::kind::context::CompileContext;
use crate::validation::Validator;

/// Requires a valid JSON Web Token.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
pub struct JwtSpec {}

impl FilterSettings for JwtSpec {
    type Compiled = Jwt;

    fn validate(&self, at: Validator<'_>) {
        at.reject("this filter is not available yet; remove it");
    }

    fn compile(&self, _: &CompileContext<'_>) -> Option<Jwt> {
        Some(Jwt {})
    }
}

/// The compiled form of [`JwtSpec`].
#[derive(Debug, PartialEq, Eq)]
pub struct Jwt {}

impl fmt::Display for Jwt {
    fn fmt(&self, _: &mut fmt::Formatter<'_>) -> fmt::Result {
        Ok(())
    }
}
