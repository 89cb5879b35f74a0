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
mod namespaces;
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

/// Like [`opened_in`], for files that are applied to a mesh whose first edition is unknown. Naming
/// an edition for the first time counts as lowering it only if it is the oldest.
pub fn opened(before: &ConfigSet, after: &ConfigSet) -> Vec<Opening> {
    let named = after.edition().filter(|it| *it > Edition::V0_2);
    let after = after.keeping_defaults_of(before);
    opened_in(named.unwrap_or(Edition::LATEST), before, &after)
}

/// What `after` allows and `before` did not, in a mesh that started with `first_edition`. Lost
/// protections come first, then grants.
pub fn opened_in(first_edition: Edition, before: &ConfigSet, after: &ConfigSet) -> Vec<Opening> {
    let changed = Vec::from_iter(after.changed_since(before));
    let mut findings = Findings::default();
    namespaces::compare(first_edition, before, after, &mut findings);
    transport::compare(first_edition, before, after, &changed, &mut findings);
    calls::compare(before, after, &changed, &mut findings);
    requests::compare(before, after, &changed, &mut findings);
    findings.finish(after, &changed)
}
