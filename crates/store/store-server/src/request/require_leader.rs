//! etcd's `hasleader: true` metadata, with which a client requires that its node has a leader.
//!
//! Such calls are rejected immediately while no leader is known. Such watch and keep-alive streams
//! are closed after a grace period without a leader, so that the client moves to another node. A
//! node that has stalled or lags far behind counts as having no leader.

use std::time::Duration;

use store_api::errors;
use store_api::verdict::Proposed;
use store_raft::{RaftStatus, Timings};
use tokio::sync::watch;
use tokio::time::timeout;
use tonic::Status;
use tonic::codegen::http::HeaderMap;

const KEY: &str = "hasleader";
/// Watch streams are closed after this many election timeouts without a leader, as in etcd.
const ELECTIONS: u32 = 3;

/// How long watch streams stay open without a leader.
pub(crate) fn grace_period(timings: Timings) -> Duration {
    timings.election_min * ELECTIONS
}

/// Whether the client requires a leader.
pub(crate) fn is_required(headers: &HeaderMap) -> bool {
    rpc::header(headers, KEY).is_some_and(|value| value == "true")
}

/// Whether writes can succeed. A leader without quorum does not count; in etcd it would step down.
pub(crate) fn has_leader(status: &RaftStatus) -> bool {
    status.leader.is_some() && status.quorum
}

/// Rejects calls that require a leader while there is none.
#[derive(Debug, Clone)]
pub(crate) struct RequireLeader {
    status: watch::Receiver<RaftStatus>,
}

impl RequireLeader {
    pub(crate) fn new(status: watch::Receiver<RaftStatus>) -> Self {
        Self { status }
    }
}

impl RequireLeader {
    pub(crate) fn check(&self, headers: &HeaderMap) -> Result<(), Status> {
        if is_required(headers) && !self.status.borrow().is_progressing() {
            return Err(Proposed::No.mark(errors::no_leader()));
        }
        Ok(())
    }
}

/// Completes once `condition` has been false for `grace_period` without interruption.
pub(crate) async fn lost(
    mut status: watch::Receiver<RaftStatus>,
    condition: fn(&RaftStatus) -> bool,
    grace_period: Duration,
) {
    loop {
        if status.wait_for(|now| !condition(now)).await.is_err() {
            return std::future::pending().await;
        }
        let Ok(Ok(_)) = timeout(grace_period, status.wait_for(condition)).await else {
            return;
        };
    }
}

/// Sets `leaderless` once there has been no leader for `grace_period`, and clears it when there is
/// one again. One task does this for all streams, because the status changes with every write. Runs
/// until dropped.
pub(crate) async fn monitor(
    mut status: watch::Receiver<RaftStatus>,
    grace_period: Duration,
    leaderless: &watch::Sender<bool>,
) {
    loop {
        lost(status.clone(), RaftStatus::is_progressing, grace_period).await;
        leaderless.send_replace(true);
        if status.wait_for(RaftStatus::is_progressing).await.is_err() {
            return std::future::pending().await;
        }
        leaderless.send_replace(false);
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::fixture::leading_status;

    fn call(status: &watch::Sender<RaftStatus>, hasleader: Option<&'static str>) -> Option<Status> {
        let mut headers = HeaderMap::new();
        if let Some(value) = hasleader {
            headers.insert(KEY, value.parse().unwrap());
        }
        let required = RequireLeader::new(status.subscribe());
        required.check(&headers).err()
    }

    #[test]
    fn rejects_only_calls_that_require_a_missing_leader() {
        let status = watch::Sender::new(leading_status());
        assert!(call(&status, Some("true")).is_none());
        status.send_modify(|status| status.quorum = false);
        let refused = call(&status, Some("true")).unwrap();
        assert_eq!(refused.message(), errors::no_leader().message());
        assert_eq!(refused.code(), errors::no_leader().code());
        status.send_modify(|status| (status.quorum, status.leader) = (true, None));
        assert!(call(&status, Some("true")).is_some());
        assert!(call(&status, Some("false")).is_none());
        assert!(call(&status, None).is_none());
    }

    #[tokio::test]
    async fn reports_a_lost_leader_only_after_the_grace_period() {
        let status = watch::Sender::new(leading_status());
        let leaderless = watch::Sender::new(false);
        let mut changes = leaderless.subscribe();
        let without_grace = monitor(status.subscribe(), Duration::ZERO, &leaderless);
        let scenario = async {
            status.send_modify(|status| status.leader = None);
            changes.wait_for(|leaderless| *leaderless).await.unwrap();
            status.send_replace(leading_status());
            changes.wait_for(|leaderless| !*leaderless).await.unwrap();
        };
        tokio::select! {
            () = without_grace => panic!("the monitor never returns"),
            () = scenario => {}
        }
        let with_grace = monitor(status.subscribe(), Duration::from_secs(3600), &leaderless);
        let scenario = async {
            status.send_modify(|status| status.leader = None);
            tokio::task::yield_now().await;
            status.send_replace(leading_status());
            tokio::task::yield_now().await;
        };
        tokio::select! {
            () = with_grace => panic!("the monitor never returns"),
            () = scenario => {}
        }
        assert!(!*leaderless.borrow());
    }
}
