//! Lets a leader acknowledge something before it is in the log, if its successor can make up for the
//! loss. Lease renewals use this while the disks are slow.
//!
//! The leader first opens a period, which its heartbeats announce, and waits until a quorum knows of
//! it. It closes the period when everything is committed. Members keep this in memory, so one that has
//! restarted assumes that a period is open. A new leader has nothing to make up for if a quorum
//! reports the last period as closed, because any two quorums share a member.

use std::collections::{BTreeMap, BTreeSet};

use model::NodeId;
use tokio::sync::watch;
use tonic::metadata::{MetadataMap, MetadataValue};

use crate::types::{LeaderId, is_quorum};

/// In a heartbeat, the number of the leader's mark. In its response, [`OPEN`] or [`CLOSED`].
const KEY: &str = "skein-provisional";
const OPEN: &str = "open";
const CLOSED: &str = "closed";

/// The beginning of a period if its number is odd, and otherwise the end.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct Mark {
    pub(crate) leader: LeaderId,
    /// 0 until the leader knows how its predecessor ended.
    pub(crate) number: u64,
}

/// What one member knows about the periods.
#[derive(Debug, Default)]
pub(crate) struct Periods(watch::Sender<State>);

#[derive(Debug, Default)]
struct State {
    newest: Option<Mark>,
    /// On a leader, the newest mark that each member has confirmed, and whether it reported `CLOSED`.
    responses: BTreeMap<NodeId, (Mark, bool)>,
}

impl Mark {
    pub(crate) fn number_in(metadata: &MetadataMap) -> u64 {
        let text = metadata.get(KEY).and_then(|it| it.to_str().ok());
        text.and_then(|it| it.parse().ok()).unwrap_or(0)
    }

    pub(crate) fn is_open(self) -> bool {
        self.number % 2 == 1
    }
}

impl State {
    fn is_closed(&self) -> bool {
        self.newest.is_some_and(|it| !it.is_open())
    }
}

impl Periods {
    /// The newest mark of `leader`.
    pub(crate) fn mark(&self, leader: LeaderId) -> Mark {
        let newest = self.0.borrow().newest;
        newest
            .filter(|it| it.leader == leader)
            .unwrap_or(Mark { leader, number: 0 })
    }

    /// Opens or closes a period, as `leader`.
    pub(crate) fn set(&self, leader: LeaderId, is_open: bool) {
        let mut mark = self.mark(leader);
        while mark.number == 0 || mark.is_open() != is_open {
            mark.number += 1;
        }
        self.record(mark);
    }

    /// Records a mark, unless there is a newer one.
    pub(crate) fn record(&self, mark: Mark) {
        if mark.number > 0 && self.0.borrow().newest < Some(mark) {
            self.0
                .send_modify(|state| state.newest = state.newest.max(Some(mark)));
        }
    }

    /// Adds the leader's mark to a heartbeat, and returns it.
    pub(crate) fn announce(&self, leader: LeaderId, heartbeat: &mut MetadataMap) -> Mark {
        let mark = self.mark(leader);
        heartbeat.insert(KEY, mark.number.into());
        mark
    }

    pub(crate) fn report(&self, response: &mut MetadataMap) {
        let value = if self.0.borrow().is_closed() {
            CLOSED
        } else {
            OPEN
        };
        response.insert(KEY, MetadataValue::from_static(value));
    }

    /// Records the response of a member that has accepted a heartbeat with the mark `sent`.
    pub(crate) fn record_response(&self, member: NodeId, sent: Mark, response: &MetadataMap) {
        let report = response.get(KEY);
        let mark = Mark {
            number: report.map_or(0, |_| sent.number),
            ..sent
        };
        self.0.send_if_modified(|state| {
            let is_news = state
                .responses
                .get(&member)
                .is_none_or(|(known, _)| *known < mark);
            if is_news {
                state
                    .responses
                    .retain(|_, (known, _)| known.leader >= mark.leader);
                state
                    .responses
                    .insert(member, (mark, report.is_some_and(|it| it == CLOSED)));
            }
            is_news
        });
    }

    /// Waits until a quorum has confirmed `mark`. Returns whether a quorum has no open period.
    pub(crate) async fn confirmed(&self, mark: Mark, voters: &[BTreeSet<NodeId>]) -> bool {
        let report = |state: &State, id: NodeId| match state.responses.get(&id) {
            _ if id == mark.leader.node_id => Some(state.is_closed()),
            Some((known, is_closed)) if known.leader == mark.leader && *known >= mark => {
                Some(*is_closed)
            }
            _ => None,
        };
        let mut receiver = self.0.subscribe();
        // A leader that has been superseded can set no mark, so earlier responses prove nothing.
        let state = receiver.wait_for(|state| {
            state.newest.is_none_or(|it| it.leader <= mark.leader)
                && is_quorum(voters, |id| report(state, id).is_some())
        });
        let state = state.await.expect("`self` holds the sender");
        is_quorum(voters, |id| report(&state, id) == Some(true))
    }
}

#[cfg(test)]
mod tests {
    use futures_util::FutureExt;

    use super::*;

    fn leader(term: u64) -> LeaderId {
        LeaderId {
            term,
            node_id: NodeId(term),
        }
    }

    fn heartbeat(from: &Periods, term: u64, to: &Periods) {
        let mut metadata = MetadataMap::new();
        let sent = from.announce(leader(term), &mut metadata);
        to.record(Mark {
            number: Mark::number_in(&metadata),
            ..sent
        });
        to.report(&mut metadata);
        from.record_response(NodeId(3), sent, &metadata);
    }

    fn confirmed(periods: &Periods, term: u64) -> Option<bool> {
        let voters = [[1, 2, 3].map(NodeId).into()];
        periods
            .confirmed(periods.mark(leader(term)), &voters)
            .now_or_never()
    }

    #[test]
    fn a_successor_learns_of_an_open_period_from_one_member_or_its_restart() {
        for (is_open, has_restarted) in [(false, false), (true, false), (false, true)] {
            let [first, second, third, restarted] = <[Periods; 4]>::default();
            first.set(leader(1), false);
            second.record(first.mark(leader(1)));
            first.set(leader(1), is_open);
            assert_eq!(confirmed(&first, 1), None);
            heartbeat(&first, 1, &third);
            assert_eq!(confirmed(&first, 1), Some(!is_open));
            heartbeat(&second, 2, if has_restarted { &restarted } else { &third });
            assert_eq!(confirmed(&second, 2), Some(!is_open && !has_restarted));
        }
    }

    #[test]
    fn a_superseded_leader_gets_no_confirmation() {
        let [first, third] = <[Periods; 2]>::default();
        first.set(leader(1), false);
        heartbeat(&first, 1, &third);
        first.record(Mark {
            leader: leader(2),
            number: 2,
        });
        first.set(leader(1), true);
        assert_eq!(confirmed(&first, 1), None);
    }
}
