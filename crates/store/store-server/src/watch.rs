//! Watches: delivers the store's changes to watch streams, locks and elections.
//!
//! The `hub` follows the published images, finds the matching watchers in the `registry`, encodes
//! each `batch` of events once, and posts it to the `mailbox` of each stream. A stream's `session`
//! sends it from there. A `watcher` that starts in the past or falls behind reads history from the
//! image until it has caught up.

pub(crate) mod batch;
pub(crate) mod context;
mod deferred;
pub(crate) mod frame;
#[cfg(any(test, fuzzing))]
pub(crate) mod fuzz;
pub(crate) mod hub;
mod mailbox;
mod pacing;
mod registry;
pub(crate) mod reset;
pub(crate) mod session;
mod signals;
mod wait;
mod watcher;
mod woken;

#[cfg(test)]
mod tests;
