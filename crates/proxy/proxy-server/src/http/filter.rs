//! Runs the filters of a request: code that inspects, edits, delays or rejects it and its response.
//!
//! [`chain`] selects and runs the [`stage`]s of a request, and [`body`] passes a body through them.
//! [`configured`] is the stage for an entry of `filters`, which `proxy-filters` or `proxy-wasm`
//! implements and which sees the request through [`view`]. `docs/internals/writing-filters.md` explains the
//! phases and how to add a filter.

mod alt_svc;
pub(crate) mod body;
mod body_limit;
pub(crate) mod body_prefix;
pub(crate) mod chain;
mod configured;
mod forgeries;
pub(super) mod header_edits;
pub(crate) mod hold;
mod response_rewrite;
mod stage;
#[cfg(test)]
mod tests;
mod view;
