//! Counters, response flags and the access log.

pub(crate) mod access_log;
pub(crate) mod counters;
pub(crate) mod flags;
pub(crate) mod handshake;
pub(crate) mod rejection;
pub(crate) mod routes;

use std::io::{self, Write};
use std::path::PathBuf;

use access_log::output::LogOutputs;
use routes::RouteStats;

/// What all workers report to. Clones share their state.
#[derive(Debug, Clone)]
pub(crate) struct NodeStats {
    pub(crate) logs: LogOutputs,
    pub(crate) routes: RouteStats,
}

impl NodeStats {
    /// Logs without a file go to `stdout`. No log file may be in `data_dir`.
    pub(crate) fn start(
        workers: usize,
        stdout: Box<dyn Write + Send>,
        data_dir: Option<PathBuf>,
    ) -> io::Result<Self> {
        Ok(Self {
            logs: LogOutputs::start(stdout, data_dir)?,
            routes: RouteStats::new(workers),
        })
    }
}
