//! Makes the demo and the tests of every crate share one build.
//!
//! Cargo gives a dependency only the features that the selected packages need, and compiles it again
//! for each new set. This crate has no code. Its manifest requests the features that the whole
//! workspace uses, and every crate has it as a development dependency, so neither `cargo install` nor
//! a program that uses the client crates is affected. `tests/tidy` reports a missing feature.
