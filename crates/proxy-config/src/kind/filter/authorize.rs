//! The settings of the `authorize` filter.

use std::fmt;

use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

use super::FilterSettings;
use crate::kind::context::CompileContext;
use crate::validation::Validator;

/// Allows or denies requests by rules.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
pub struct AuthorizeSpec {}

impl FilterSettings for AuthorizeSpec {
    type Compiled = Authorize;

    fn validate(&self, at: Validator<'_>) {
        at.reject("this filter is not available yet; remove it");
    }

    fn compile(&self, _: &CompileContext<'_>) -> Option<Authorize> {
        Some(Authorize {})
    }
}

/// The compiled form of [`AuthorizeSpec`].
#[derive(Debug, PartialEq, Eq)]
pub struct Authorize {}

impl fmt::Display for Authorize {
    fn fmt(&self, _: &mut fmt::Formatter<'_>) -> fmt::Result {
        Ok(())
    }
}
