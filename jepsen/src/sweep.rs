//! Exhaustive tests of a single node: a disk fault at every point of one recorded run.

pub(crate) mod crash_points;
pub(crate) mod failing_disk;
