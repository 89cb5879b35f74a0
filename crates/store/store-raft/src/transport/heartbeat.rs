//! Heartbeats whose responses may take longer than the heartbeat interval.
//!
//! openraft sends one heartbeat at a time, so on a slow link they would be a round trip apart, and a
//! lost response would stop them. Here each heartbeat is a separate task, and one whose response is
//! late is credited with the response that has just arrived for an earlier one.
//!
//! openraft then counts a follower as active from when its response arrived, as etcd does. That
//! only decides whether the leader keeps accepting proposals. Commits never depend on heartbeats,
//! and linearizable reads are confirmed by [`super::acks`], which knows when each request was
//! really sent.

use std::future::Future;
use std::time::Duration;

use openraft::raft::{AppendError, AppendResult};
use tokio::task::JoinSet;
use tokio::time::{Instant, timeout_at};

use super::{CallResult, unreachable};
use crate::types::{LogId, Types};

/// How many heartbeats to one member may outlive their interval. Further ones are cancelled when it
/// ends.
const IN_FLIGHT_MAX: usize = 64;

/// A response that arrived more than this many intervals ago is stale.
const FRESH_INTERVALS: u32 = 3;

type Response = AppendResult<Types>;

/// A completed heartbeat.
struct Finished {
    /// The entry that the follower was expected to have.
    previous: Option<LogId>,
    at: Instant,
    result: CallResult<Response>,
}

/// The heartbeats of one leader to one member. Dropping this cancels them.
#[derive(Default)]
pub(super) struct Heartbeats {
    in_flight: JoinSet<Finished>,
}

impl Heartbeats {
    /// Starts `call`, a heartbeat that follows entry `previous`. Returns its response, or else,
    /// shortly before `interval` ends, a fresh response to an earlier heartbeat.
    pub(super) async fn send(
        &mut self,
        previous: Option<LogId>,
        interval: Duration,
        call: impl Future<Output = CallResult<Response>> + Send + 'static,
    ) -> CallResult<Response> {
        let deadline = Instant::now() + interval * 3 / 4;
        let own = self.in_flight.spawn(async move {
            let result = call.await;
            Finished {
                previous,
                at: Instant::now(),
                result,
            }
        });
        let mut earlier = None;
        while let Ok(Some(joined)) = timeout_at(deadline, self.in_flight.join_next_with_id()).await
        {
            let Ok((id, finished)) = joined else { continue };
            if id == own.id() {
                return finished.result;
            }
            match finished.result {
                Ok(higher @ Err(AppendError::HigherVote(_))) => return Ok(higher),
                // openraft would mistake it for a conflict at this heartbeat's entry.
                Ok(Err(AppendError::Conflict { .. })) if finished.previous != previous => {}
                Ok(response) if finished.at.elapsed() < interval * FRESH_INTERVALS => {
                    earlier = Some(response.map(|_| previous));
                }
                Ok(_) | Err(_) => {}
            }
        }
        if self.in_flight.len() > IN_FLIGHT_MAX {
            own.abort();
        }
        earlier.ok_or_else(|| unreachable("no response to a heartbeat yet"))
    }
}

#[cfg(test)]
mod tests {
    use std::future::pending;

    use model::NodeId;
    use tokio::sync::oneshot;

    use super::*;
    use crate::types::LeaderId;

    const INTERVAL: Duration = Duration::from_millis(200);

    fn entry(index: u64) -> Option<LogId> {
        let leader = LeaderId {
            term: 1,
            node_id: NodeId(1),
        };
        Some(LogId::new(leader, index))
    }

    fn conflict() -> Response {
        Err(AppendError::Conflict {
            log_id: entry(1).unwrap(),
            hint: None,
        })
    }

    /// Sends a heartbeat after entry 1 whose response comes just after its interval.
    async fn with_late(response: Response) -> Heartbeats {
        let mut heartbeats = Heartbeats::default();
        let (respond, responded) = oneshot::channel();
        let call = async { Ok(responded.await.unwrap()) };
        let result = heartbeats.send(entry(1), Duration::ZERO, call).await;
        assert!(result.is_err());
        assert!(respond.send(response).is_ok());
        heartbeats
    }

    #[tokio::test(start_paused = true)]
    async fn a_late_response_is_credited_to_the_next_heartbeat_only() {
        let mut heartbeats = with_late(Ok(entry(1))).await;
        let next = heartbeats.send(entry(2), INTERVAL, pending()).await;
        assert_eq!(next.unwrap(), Ok(entry(2)));
        let third = heartbeats.send(entry(2), INTERVAL, pending()).await;
        assert!(third.is_err());
    }

    #[tokio::test(start_paused = true)]
    async fn a_late_conflict_counts_only_for_the_same_entry() {
        let mut heartbeats = with_late(conflict()).await;
        let same = heartbeats.send(entry(1), INTERVAL, pending()).await;
        assert_eq!(same.unwrap(), conflict());
        let mut heartbeats = with_late(conflict()).await;
        let other = heartbeats.send(entry(2), INTERVAL, pending()).await;
        assert!(other.is_err());
    }

    #[tokio::test]
    async fn a_response_from_before_a_pause_is_not_credited() {
        let mut heartbeats = with_late(Ok(entry(1))).await;
        let interval = Duration::from_millis(4);
        tokio::task::yield_now().await;
        tokio::time::sleep(interval * (FRESH_INTERVALS + 10)).await;
        let next = heartbeats.send(entry(1), interval, pending()).await;
        assert!(next.is_err());
    }

    #[tokio::test]
    async fn heartbeats_without_a_response_do_not_pile_up() {
        let mut heartbeats = Heartbeats::default();
        for _ in 0..2 * IN_FLIGHT_MAX {
            let interval = Duration::from_millis(2);
            assert!(heartbeats.send(None, interval, pending()).await.is_err());
        }
        // The latest ones are cancelled, and may not have been collected yet.
        assert!(heartbeats.in_flight.len() < IN_FLIGHT_MAX + IN_FLIGHT_MAX / 2);
    }
}
