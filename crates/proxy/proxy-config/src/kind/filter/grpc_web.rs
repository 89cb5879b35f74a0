//! The `grpc_web` filter, which has no settings.

use std::fmt;

use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

use super::FilterSettings;
use crate::kind::context::CompileContext;
use crate::validation::Validator;

/// Translates gRPC-Web calls to gRPC. It has no settings, so write `grpc_web: {}`.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
pub struct GrpcWebSpec {}

/// A compiled `grpc_web` filter.
#[derive(Debug, PartialEq, Eq)]
pub struct GrpcWeb;

impl FilterSettings for GrpcWebSpec {
    type Compiled = GrpcWeb;

    fn validate(&self, _: Validator<'_>) {}

    fn compile(&self, _: &CompileContext<'_>) -> Option<GrpcWeb> {
        Some(GrpcWeb)
    }
}

impl fmt::Display for GrpcWeb {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("translates gRPC-Web to gRPC, before all other filters")
    }
}
