//! The settings of the `wasm` filter.

use std::fmt;

use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

use super::FilterSettings;
use crate::kind::context::CompileContext;
use crate::validation::Validator;

/// Runs a proxy-wasm plugin.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
pub struct WasmSpec {}

impl FilterSettings for WasmSpec {
    type Compiled = Wasm;

    fn validate(&self, at: Validator<'_>) {
        at.reject("this filter is not available yet; remove it");
    }

    fn compile(&self, _: &CompileContext<'_>) -> Option<Wasm> {
        Some(Wasm {})
    }
}

/// The compiled form of [`WasmSpec`].
#[derive(Debug, PartialEq, Eq)]
pub struct Wasm {}

impl Wasm {
    /// Whether both use the plugin with the same name.
    pub(super) fn is_version_of(&self, _other: &Self) -> bool {
        false
    }
}

impl fmt::Display for Wasm {
    fn fmt(&self, _: &mut fmt::Formatter<'_>) -> fmt::Result {
        Ok(())
    }
}
