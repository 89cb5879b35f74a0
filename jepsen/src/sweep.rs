//! Exhaustive tests of a single node: a disk fault at every point of one recorded run.

pub(crate) mod crash_points;
pub(crate) mod failing_disk;

use std::path::PathBuf;

use crate::builds;

/// The options that both sweeps share.
#[derive(Debug, clap::Args)]
pub(crate) struct SweepOptions {
    /// Test a random sample of this many points instead of all
    #[arg(long, value_name = "N")]
    pub(crate) points: Option<usize>,

    /// Seed for the sample of points and all other random choices
    #[arg(long, default_value_t = 1)]
    pub(crate) seed: u64,

    /// The binary under test; under `cargo run` the default one is built first
    #[arg(long, default_value = builds::RELEASE, value_name = "FILE")]
    pub(crate) program: PathBuf,

    /// Directory for disks and logs [default: jepsen-results/UNIX_TIME-PID]
    #[arg(long, value_name = "DIR")]
    pub(crate) out: Option<PathBuf>,
}
