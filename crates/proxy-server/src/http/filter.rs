//! The filter chain.

pub(crate) mod header_edits;
