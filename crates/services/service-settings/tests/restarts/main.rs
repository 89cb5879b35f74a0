//! Runs holders, nodes and the permit together, with drawn applications and events, and checks the
//! rules of docs/services/settings.md against what the applications really did.
//!
//! `SKEIN_SIM_SEED=N` runs one seed and prints its steps. `SKEIN_SIM_SEEDS=N` runs N seeds.

mod application;
mod host;
mod mesh;

use std::collections::BTreeMap;

/// They have found faults that the first seeds miss.
const RARE_SEEDS: [u64; 1] = [1752];

#[test]
fn the_rules_hold_for_any_application_and_any_events() {
    let number = |name| std::env::var(name).ok()?.parse::<u64>().ok();
    let only = number("SKEIN_SIM_SEED");
    let all = 0..number("SKEIN_SIM_SEEDS").unwrap_or(150);
    let mut broken = BTreeMap::<_, Vec<_>>::new();
    let seeds = only.map_or_else(|| Vec::from_iter(all.chain(RARE_SEEDS)), |it| vec![it]);
    for seed in seeds {
        for rule in mesh::run(seed, only.is_some()) {
            broken.entry(rule).or_default().push(seed);
        }
    }
    let lines = broken
        .iter()
        .map(|(rule, seeds)| format!("\n{rule}: {} seeds, first {}", seeds.len(), seeds[0]));
    assert!(broken.is_empty(), "{}", String::from_iter(lines));
}
