//! HTTP filters: code that inspects, edits, delays or rejects requests and responses.
//!
//! [`api`] defines what a filter implements, [`chain`] selects and runs the filters of a request,
//! and [`body`] passes a body through them. Each other module is one filter. `docs/filters.md`
//! explains the phases and how to add a filter.

pub(crate) mod api;
pub(crate) mod body;
mod body_limit;
pub(crate) mod chain;
mod header_edits;
#[cfg(test)]
mod tests;
