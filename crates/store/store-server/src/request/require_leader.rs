//! etcd's `hasleader: true` metadata, with which a client requires that its node has a leader.
//!
//! Such calls are rejected immediately while no leader is known, except by a node that has just
//! started. Such watch and keep-alive streams are closed after a grace period without a leader, so
//! that the client moves to another node. A node that has stalled or lags far behind counts as
//! having no leader.

use std::time::Duration;

use rpc::Call;
use store_raft::{RaftStatus, Role, Timings};
use tokio::sync::watch;
use tokio::time::{Instant, timeout};
use tonic::codegen::http::HeaderMap;

const KEY: &str = "hasleader";
/// Clients select an endpoint by this call, so it never waits.
const PROBE_PATH: &str = "/grpc.health.v1.Health/Check";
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

/// Decides on calls that require a leader.
#[derive(Debug, Clone)]
pub(crate) struct RequireLeader {
    status: watch::Receiver<RaftStatus>,
    /// The end of the first grace period. Until then, there may be a leader that has not reached
    /// this node yet, and etcd's Go client does not resume a watch that was rejected.
    starting_until: Instant,
}

impl RequireLeader {
    pub(crate) fn new(status: watch::Receiver<RaftStatus>, grace_period: Duration) -> Self {
        Self {
            status,
            starting_until: Instant::now() + grace_period,
        }
    }

    /// Whether the call requires a leader, and there is none.
    pub(crate) fn is_unmet(&self, headers: &HeaderMap) -> bool {
        is_required(headers) && !self.status.borrow().is_progressing()
    }

    /// Holds `call` while this node is starting, and returns whether it has found a leader.
    pub(crate) fn hold(&self, call: &Call) -> impl Future<Output = bool> + use<> {
        let remaining = self.starting_until.duration_since(Instant::now());
        let limit = rpc::response_timeout(call.headers()).map_or(remaining, |it| it.min(remaining));
        let may_wait = !limit.is_zero() && call.uri().path() != PROBE_PATH;
        let mut status = self.status.clone();
        async move {
            let decided = status.wait_for(|it| it.is_progressing() || it.role == Role::Stopped);
            may_wait && matches!(timeout(limit, decided).await, Ok(Ok(it)) if it.is_progressing())
        }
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

    fn is_unmet(status: &watch::Sender<RaftStatus>, hasleader: Option<&'static str>) -> bool {
        let mut headers = HeaderMap::new();
        if let Some(value) = hasleader {
            headers.insert(KEY, value.parse().unwrap());
        }
        RequireLeader::new(status.subscribe(), Duration::ZERO).is_unmet(&headers)
    }

    #[test]
    fn rejects_only_calls_that_require_a_missing_leader() {
        let status = watch::Sender::new(leading_status());
        assert!(!is_unmet(&status, Some("true")));
        status.send_modify(|status| status.quorum = false);
        assert!(is_unmet(&status, Some("true")));
        status.send_modify(|status| (status.quorum, status.leader) = (true, None));
        assert!(is_unmet(&status, Some("true")));
        assert!(!is_unmet(&status, Some("false")));
        assert!(!is_unmet(&status, None));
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
