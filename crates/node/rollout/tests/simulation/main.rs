//! Roll-outs on a simulated mesh. `SKEIN_SEEDS=N` runs each random scenario with N seeds.

// Clippy exempts only `#[test]` functions, not their helpers.
#![allow(clippy::unwrap_used, clippy::print_stdout)]

mod attribution;
mod commands;
mod detection;
mod false_reverts;
mod late;
mod mesh;
mod not_judged;
mod planning;
mod properties;
mod settings;
mod workload;

fn seeds() -> std::ops::Range<u64> {
    0..std::env::var("SKEIN_SEEDS").map_or(8, |count| count.parse().unwrap())
}
