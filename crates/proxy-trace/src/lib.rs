//! Distributed tracing.
