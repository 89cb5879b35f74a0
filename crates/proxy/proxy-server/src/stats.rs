//! Counters, response flags, recent failures and the access log.

pub(crate) mod access_log;
pub(crate) mod buffer_memory;
pub(crate) mod calls;
pub(crate) mod counters;
pub(crate) mod failures;
pub(crate) mod flags;
pub(crate) mod flows;
pub(crate) mod handshake;
pub(crate) mod instances;
pub(crate) mod outcome;
pub(crate) mod rejection;
pub(crate) mod routes;
pub(crate) mod signal;

use std::io::{self, Write};
use std::path::PathBuf;
use std::sync::Arc;

use access_log::output::LogOutputs;
use buffer_memory::BufferMemory;
use calls::CallStats;
use failures::FailureLog;
use flows::FlowStats;
use instances::HostedInstances;
use routes::RouteStats;

use crate::executor::Executor;

/// What all workers report to. Clones share their state.
#[derive(Debug, Clone)]
pub(crate) struct NodeStats {
    pub(crate) logs: LogOutputs,
    pub(crate) routes: RouteStats,
    pub(crate) flows: FlowStats,
    pub(crate) failures: FailureLog,
    pub(crate) calls: CallStats,
    pub(crate) instances: HostedInstances,
    pub(crate) buffers: Arc<BufferMemory>,
}

impl NodeStats {
    /// Logs without a file go to `stdout`. No log file may be in `data_dir`.
    pub(crate) fn start(
        workers: usize,
        stdout: Box<dyn Write + Send>,
        data_dir: Option<PathBuf>,
        executor: Executor,
    ) -> io::Result<Self> {
        Ok(Self {
            logs: LogOutputs::start(stdout, data_dir, executor)?,
            routes: RouteStats::new(workers),
            flows: FlowStats::new(workers),
            failures: FailureLog::default(),
            calls: CallStats::new(workers),
            instances: HostedInstances::default(),
            buffers: Arc::default(),
        })
    }
}
