//! The settings of the `basic_auth` filter.

use std::fmt;

use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

use super::FilterSettings;
use crate::kind::context::CompileContext;
use crate::validation::Validator;

/// Requires a user name and password.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
pub struct BasicAuthSpec {}

impl FilterSettings for BasicAuthSpec {
    type Compiled = BasicAuth;

    fn validate(&self, at: Validator<'_>) {
        at.reject("this filter is not available yet; remove it");
    }

    fn compile(&self, _: &CompileContext<'_>) -> Option<BasicAuth> {
        Some(BasicAuth {})
    }
}

/// The compiled form of [`BasicAuthSpec`].
#[derive(Debug, PartialEq, Eq)]
pub struct BasicAuth {}

impl fmt::Display for BasicAuth {
    fn fmt(&self, _: &mut fmt::Formatter<'_>) -> fmt::Result {
        Ok(())
    }
}
