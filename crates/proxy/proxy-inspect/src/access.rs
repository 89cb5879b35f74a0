//! The access that a change opens, from the two configs alone.
//!
//! The analysis reads specs, not a compiled config, so it needs no Secret, plugin module or node.
//! It derives examples of requests and calls from the conditions in both configs, and compares what
//! protects each of them before and after.

mod append_map;
mod calls;
mod clients;
mod comparison;
mod defaults;
mod examples;
mod fallback;
mod filters;
mod findings;
mod key_values;
mod paths;
mod requests;
mod scope;
mod sites;
mod terms;
#[cfg(test)]
mod tests;
mod transport;
mod upstream;
mod ways;

use std::collections::BTreeSet;

use proxy_config::analysis::IndexedSet;

pub use defaults::REMOVED_FIELD;
pub use fallback::closed_fallback;
use findings::{Findings, OpenedRoute};
pub use findings::{Opening, STEPS_MAX};
use sites::Sites;

/// What `after` allows and `before` did not. Lost protections come first, then grants. For files
/// that are yet to be applied, `after` is the result of
/// [`keeping_defaults_of`](proxy_config::ConfigSet::keeping_defaults_of).
pub fn opened(before: impl Into<IndexedSet>, after: impl Into<IndexedSet>) -> Vec<Opening> {
    analyse(&before.into(), &after.into()).0
}

/// The openings, and the routes of `after` that lose a protection.
fn analyse(before: &IndexedSet, after: &IndexedSet) -> (Vec<Opening>, BTreeSet<OpenedRoute>) {
    let changed = Vec::from_iter(after.changed_since(before));
    let mut findings = Findings::default();
    defaults::compare(before, after, &mut findings);
    key_values::compare(before, after, &changed, &mut findings);
    transport::compare(before, after, &changed, &mut findings);
    calls::compare(before, after, &changed, &mut findings);
    requests::compare(before, after, &changed, &mut findings);
    let routes = std::mem::take(&mut findings.routes);
    let was_protected = || calls::restricts(before) || Sites::new(before).restricts();
    (findings.finish(after, &changed, was_protected), routes)
}
