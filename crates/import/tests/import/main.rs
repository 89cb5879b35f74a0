//! Tests of the converters. All modules share one binary, so that it is linked only once.

// Test helpers also fail by panicking.
#![allow(clippy::unwrap_used)]

mod support;
