//! Collects the workloads' histories at the end of a run, and checks them.

use std::iter;
use std::time::Duration;

use tokio::task::JoinHandle;
use tokio::time::{Instant, timeout_at};

use crate::checker::revisions;
use crate::client::Ledger;
use crate::verdict::{Verdict, WorkloadResult};
use crate::workload::Workload;

/// How long workloads may take to finish after healing. They finish even without a quorum; if one
/// hangs, the others are still checked.
const WORKLOAD_TIMEOUT: Duration = Duration::from_secs(600);

/// Waits for the workloads, and returns their results and the errors of those that failed.
pub(crate) async fn join_workloads(
    workloads: Vec<(Workload, JoinHandle<anyhow::Result<WorkloadResult>>)>,
) -> (Vec<WorkloadResult>, Vec<String>) {
    let (mut finished, mut errors) = (Vec::new(), Vec::new());
    let deadline = Instant::now() + WORKLOAD_TIMEOUT;
    for (workload, task) in workloads {
        let ended = match timeout_at(deadline, task).await {
            Ok(joined) => joined.unwrap_or_else(|panic| Err(panic.into())),
            Err(_elapsed) => Err(anyhow::anyhow!(
                "it did not finish within {WORKLOAD_TIMEOUT:?}"
            )),
        };
        match ended {
            Ok(done) => finished.push(done),
            Err(error) => errors.push(format!("{workload:?}: {error:#}")),
        }
    }
    (finished, errors)
}

pub(crate) fn check_histories(finished: Vec<WorkloadResult>, ledger: &Ledger) -> Vec<Verdict> {
    let revisions = Verdict {
        name: "revisions",
        anomaly: revisions::check(&ledger.revisions).err(),
        ..Verdict::default()
    };
    let workloads = finished.into_iter().map(|result| result.check(ledger));
    iter::once(revisions).chain(workloads).collect()
}
