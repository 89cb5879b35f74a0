//! The settings of the `fault` filter.

use std::fmt;

use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

use super::FilterSettings;
use crate::kind::context::CompileContext;
use crate::validation::Validator;

/// Delays or aborts requests, to test resilience.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
pub struct FaultSpec {}

impl FilterSettings for FaultSpec {
    type Compiled = Fault;

    fn validate(&self, at: Validator<'_>) {
        at.reject("this filter is not available yet; remove it");
    }

    fn compile(&self, _: &CompileContext<'_>) -> Option<Fault> {
        Some(Fault {})
    }
}

/// The compiled form of [`FaultSpec`].
#[derive(Debug, PartialEq, Eq)]
pub struct Fault {}

impl fmt::Display for Fault {
    fn fmt(&self, _: &mut fmt::Formatter<'_>) -> fmt::Result {
        Ok(())
    }
}
