//! The access that a change opens, from the two configs alone.
//!
//! The analysis reads specs, not a compiled config, so it needs no Secret, plugin module or node.
//! It derives examples of requests and calls from the conditions in both configs, and compares what
//! protects each of them before and after.

mod calls;
mod clients;
mod comparison;
mod examples;
mod filters;
mod findings;
mod paths;
mod requests;
mod sites;
mod terms;
mod transport;
mod ways;

use proxy_config::ConfigSet;
use proxy_config::compiled::Edition;

use findings::Findings;
pub use findings::{Opening, STEPS_MAX};

/// Like [`opened_in`], for a mesh whose first edition is unknown. Deleting `edition` counts as a
/// return to the oldest.
pub fn opened(before: &ConfigSet, after: &ConfigSet) -> Vec<Opening> {
    let first_edition = before.edition().map_or(Edition::LATEST, |_| Edition::V0_2);
    opened_in(first_edition, before, after)
}

/// What `after` allows and `before` did not, in a mesh that started with `first_edition`. Lost
/// protections come first, then grants.
pub fn opened_in(first_edition: Edition, before: &ConfigSet, after: &ConfigSet) -> Vec<Opening> {
    let changed = Vec::from_iter(after.changed_since(before));
    let mut findings = Findings::default();
    transport::compare(first_edition, before, after, &changed, &mut findings);
    calls::compare(before, after, &changed, &mut findings);
    requests::compare(before, after, &changed, &mut findings);
    findings.finish(after, &changed)
}
