//! Decides whether this member's clock is the wrong one. Takes the time as an argument.
//!
//! Certificates then keep it from making new connections. As the leader it would continue on its old
//! ones, and exclude each voter that loses one.

use std::collections::BTreeMap;
use std::time::Duration;

use model::NodeId;
use tokio::time::Instant;

use super::evidence::PeerEvidence;
use crate::status::RaftStatus;

/// The difference up to which the built-in CA lets a node join.
const SKEW_SECONDS_MAX: u64 = 240;
/// How long an observation shows who is running: a few probes.
const OBSERVATION_LIFETIME: Duration = Duration::from_secs(3);

/// Whether a majority of the voters can reach each other, and agrees on another time than `own`.
pub(crate) fn is_outvoted(
    status: &RaftStatus,
    peers: &BTreeMap<NodeId, PeerEvidence>,
    own: u64,
    now: Instant,
) -> bool {
    // The last reading of a voter that this member can no longer call still counts.
    let clock = |id: NodeId| {
        let (seconds, at) = peers.get(&id)?.clock?;
        Some(seconds.saturating_add((now - at).as_secs()))
    };
    let supporters = |id: NodeId| {
        let time = clock(id).filter(|it| it.abs_diff(own) > SKEW_SECONDS_MAX)?;
        let (observation, at) = peers.get(&id)?.observed.as_ref()?;
        let others = observation
            .reached
            .iter()
            .filter_map(|it| clock(NodeId(*it)));
        let agreeing = others.filter(|it| it.abs_diff(time) <= SKEW_SECONDS_MAX / 2);
        (now - *at < OBSERVATION_LIFETIME).then(|| 1 + agreeing.count())
    };
    status
        .voters
        .iter()
        .any(|voter| supporters(voter.id) > Some(status.voters.len() / 2))
}

#[cfg(test)]
mod tests {
    use store_api::skeinpb::Observation;

    use super::*;
    use crate::status::Member;

    #[test]
    fn only_a_connected_majority_with_one_time_outvotes_this_member() {
        let member = |id| Member {
            id: NodeId(id),
            name: String::new(),
            peer_addr: String::new(),
            client_addr: String::new(),
        };
        let status = RaftStatus {
            voters: [1, 2, 3].map(member).into(),
            ..RaftStatus::not_open(NodeId(1), None)
        };
        let now = Instant::now();
        for ([own, second, third], reached, expected) in [
            ([0, 0, 0], vec![1, 3], false),
            ([0, 3_600, 3_601], vec![1, 3], true),
            ([3_600, 0, 0], vec![3], true),
            ([0, 3_600, 3_600], vec![1], false),
            ([0, 3_600, 0], vec![1, 3], false),
            ([0, 3_600, 7_200], vec![1, 3], false),
        ] {
            let [mut second, third] = [second, third].map(|time| PeerEvidence {
                clock: Some((time, now)),
                ..PeerEvidence::default()
            });
            second.observed = Some((
                Observation {
                    reached,
                    ..Observation::default()
                },
                now,
            ));
            let peers = BTreeMap::from([(NodeId(2), second), (NodeId(3), third)]);
            assert_eq!(
                is_outvoted(&status, &peers, own, now),
                expected,
                "{peers:?}"
            );
        }
    }
}
