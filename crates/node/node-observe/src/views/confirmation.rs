//! Repeats a measurement that may have coincided with a clean restart, during which the leader
//! changes and agents move to another server.

use std::time::Duration;

use mesh_report::problem::Code;
use tokio::time::{Instant, sleep_until};

use crate::views::context::ViewSources;
use crate::views::survey::Measurements;

/// The time from the start of a measurement to its repetition. A slower one is not repeated.
const DELAY: Duration = Duration::from_secs(1);

/// Waits and returns `true` if `measured`, which began at `started`, lacks the quorum or a node's
/// report, and that is not a known problem.
pub(super) async fn wait_if_needed(
    sources: &ViewSources,
    measured: &Measurements,
    started: Instant,
) -> bool {
    let known = sources.problems.began();
    let is_new = |code: Code, subject: &str| {
        !known.contains_key(&(code.as_str().to_owned(), subject.to_owned()))
    };
    let lacks_quorum = sources.store.get().is_some_and(|it| !it.status().quorum);
    let lacks_report = (measured.vitals.reports.missing.keys())
        .chain(measured.checkups.missing.keys())
        .any(|it| is_new(Code::NodeUnexamined, it.as_str()) && is_new(Code::NodeDown, it.as_str()));
    let is_doubtful = lacks_report || (lacks_quorum && is_new(Code::NoQuorum, "store"));
    let is_needed = is_doubtful && started.elapsed() < DELAY;
    if is_needed {
        sleep_until(started + DELAY).await;
    }
    is_needed
}
