//! Tests of the session: the protocol's rules by example, and its guarantees against a model Envoy.

mod config;
mod envoy;
mod properties;
mod protocol;
