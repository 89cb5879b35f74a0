//! The settings of the `compress` filter.

use std::fmt;

use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

use super::FilterSettings;
use crate::kind::context::CompileContext;
use crate::validation::Validator;

/// Compresses responses.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
pub struct CompressSpec {}

impl FilterSettings for CompressSpec {
    type Compiled = Compress;

    fn validate(&self, at: Validator<'_>) {
        at.reject("this filter is not available yet; remove it");
    }

    fn compile(&self, _: &CompileContext<'_>) -> Option<Compress> {
        Some(Compress {})
    }
}

/// The compiled form of [`CompressSpec`].
#[derive(Debug, PartialEq, Eq)]
pub struct Compress {}

impl fmt::Display for Compress {
    fn fmt(&self, _: &mut fmt::Formatter<'_>) -> fmt::Result {
        Ok(())
    }
}
