//! Decides from the evidence which voters are healthy. Takes the time as an argument.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::time::Duration;

use model::NodeId;
use store_api::skeinpb::Observation;
use tokio::time::Instant;

use super::evidence::{PROBE_INTERVAL, PeerEvidence};
use crate::config::timings::Timings;
use crate::status::voter_problem::{self, VoterProblem};
use crate::status::{RaftStatus, Role};

/// The voters that do not count.
pub(crate) type Problems = BTreeMap<NodeId, VoterProblem>;

/// What this node knows at one moment.
pub(crate) struct Inputs<'a> {
    pub(crate) status: &'a RaftStatus,
    pub(crate) peers: &'a BTreeMap<NodeId, PeerEvidence>,
    /// On the leader, the age of each member's last acknowledgement.
    pub(crate) ack_ages: BTreeMap<NodeId, Duration>,
    /// Whether this node's log has everything that was committed before it started.
    pub(crate) has_caught_up: bool,
    pub(crate) is_corrupt: bool,
    pub(crate) timings: Timings,
    pub(crate) now: Instant,
}

/// Remembers the recent past of the log and the leadership.
#[derive(Debug, Default)]
pub(crate) struct Judge {
    /// The term that has a quorum, and since when this node knows that.
    term: Option<(u64, Instant)>,
    /// Samples of the commit index. The first is about a request timeout old.
    commits: VecDeque<(u64, Instant)>,
}

impl Judge {
    /// The unhealthy voters, and this node's observation.
    pub(crate) fn judge(&mut self, inputs: &Inputs<'_>) -> (Problems, Observation) {
        self.advance(inputs);
        let (status, mut own) = (inputs.status, inputs.observation());
        let problems = inputs.leaders_verdicts().unwrap_or_else(|| {
            let each = inputs
                .voters()
                .map(|id| Some((id, self.own_problem(inputs, &own, id)?)));
            let mut problems = each.flatten().collect();
            inputs.exclude_disconnected(&own, &mut problems);
            problems
        });
        if status.role == Role::Leader && status.quorum {
            let verdict = |id| voter_problem::to_pb(id, problems.get(&id).copied());
            own.verdicts = inputs.voters().map(verdict).collect();
        }
        (problems, own)
    }

    /// The commit index of between one and two probe intervals ago.
    pub(crate) fn recently_committed(&self) -> u64 {
        let sample = self.commits.iter().nth_back(1);
        sample
            .or_else(|| self.commits.back())
            .map_or(0, |(index, _)| *index)
    }

    fn advance(&mut self, inputs: &Inputs<'_>) {
        let (status, now) = (inputs.status, inputs.now);
        let same = self.term.filter(|(term, _)| *term == status.term);
        self.term = status.quorum.then_some(same.unwrap_or((status.term, now)));
        if self
            .commits
            .back()
            .is_none_or(|(_, at)| now - *at >= PROBE_INTERVAL)
        {
            self.commits.push_back((status.committed, now));
        }
        while self
            .commits
            .get(1)
            .is_some_and(|(_, at)| now - *at >= inputs.timings.request)
        {
            self.commits.pop_front();
        }
    }

    /// What is wrong with the voter itself, whatever its links to other followers.
    fn own_problem(
        &self,
        inputs: &Inputs<'_>,
        own: &Observation,
        id: NodeId,
    ) -> Option<VoterProblem> {
        let Some((_, since)) = self.term else {
            return Some(VoterProblem::Unconfirmed);
        };
        if inputs.is_stalled(id) {
            return Some(VoterProblem::Lagging);
        }
        match self.replication_problem(inputs, id) {
            // A new leader has yet to hear from its followers.
            Some(_) if inputs.now - since < inputs.timings.call() => {
                Some(VoterProblem::Unconfirmed)
            }
            Some(problem) => Some(problem),
            None => inputs
                .observation_of(own, id)?
                .corrupt
                .then_some(VoterProblem::Corrupt),
        }
    }

    fn replication_problem(&self, inputs: &Inputs<'_>, id: NodeId) -> Option<VoterProblem> {
        let status = inputs.status;
        let (responds, is_current) = if inputs.is_leader(id) {
            (true, true)
        } else if id == status.id {
            (true, inputs.has_caught_up)
        } else if status.role == Role::Leader {
            let due = self.commits.front().map_or(0, |(index, _)| *index);
            (
                inputs
                    .ack_ages
                    .get(&id)
                    .is_some_and(|age| *age < inputs.timings.call()),
                status
                    .matched
                    .iter()
                    .any(|(it, index)| *it == id && *index >= due),
            )
        } else {
            let followed = inputs.peers.get(&id).and_then(|peer| peer.followed);
            (
                followed.is_some_and(|(term, at)| term == status.term && inputs.is_fresh(at)),
                true,
            )
        };
        match responds {
            true => (!is_current).then_some(VoterProblem::Lagging),
            false => Some(VoterProblem::Silent),
        }
    }
}

impl Inputs<'_> {
    /// See [`RaftStatus::cut_off`].
    pub(crate) fn cut_off(&self, problems: &Problems) -> Vec<NodeId> {
        // Another voter's report can be this old, and so may be from before a crash.
        let report_age_max = (PROBE_INTERVAL + self.timings.call()) * 2;
        let is_unreachable = |id: &NodeId| {
            // A member whose store has stopped still responds to probes.
            self.peers.get(id).is_some_and(|peer| peer.is_failing)
                && self
                    .ack_ages
                    .get(id)
                    .is_none_or(|age| *age > report_age_max)
        };
        let is_reached = |id: &NodeId| {
            let healthy = self.voters().filter(|it| !problems.contains_key(it));
            healthy
                .filter_map(|it| self.received(it))
                .any(|it| it.reached.contains(&id.0))
        };
        let voters = self.voters().filter(|_| self.status.role == Role::Leader);
        voters.filter(is_unreachable).filter(is_reached).collect()
    }

    fn voters(&self) -> impl Iterator<Item = NodeId> {
        self.status.voters.iter().map(|voter| voter.id)
    }

    fn is_leader(&self, id: NodeId) -> bool {
        self.status
            .leader
            .as_ref()
            .is_some_and(|leader| leader.id == id)
    }

    fn is_stalled(&self, id: NodeId) -> bool {
        match id == self.status.id {
            true => self.status.stall.is_some(),
            false => self.received(id).is_some() && self.peers[&id].is_stalled,
        }
    }

    /// Evidence lasts until the next probe must have succeeded.
    fn is_fresh(&self, at: Instant) -> bool {
        self.now - at < PROBE_INTERVAL + self.timings.call()
    }

    fn observation(&self) -> Observation {
        let mut own = Observation {
            node_id: self.status.id.0,
            term: self.status.term,
            follows: self.status.quorum && self.has_caught_up && self.status.stall.is_none(),
            corrupt: self.is_corrupt,
            ..Observation::default()
        };
        for (id, peer) in self.voters().filter_map(|id| self.peers.get_key_value(&id)) {
            if peer.reached_at.is_some_and(|at| self.is_fresh(at)) {
                own.reached.push(id.0);
            } else if peer.is_failing {
                own.unreachable.push(id.0);
            }
        }
        own
    }

    fn received(&self, id: NodeId) -> Option<&Observation> {
        let (observation, at) = self.peers.get(&id)?.observed.as_ref()?;
        self.is_fresh(*at).then_some(observation)
    }

    fn observation_of<'a>(&'a self, own: &'a Observation, id: NodeId) -> Option<&'a Observation> {
        match id == self.status.id {
            true => Some(own),
            false => self.received(id),
        }
    }

    /// A voter that the leader cannot call still gets these, in response to its own probes.
    fn leaders_verdicts(&self) -> Option<Problems> {
        let received = self.voters().filter_map(|id| self.received(id));
        let leaders = received.filter(|it| !it.verdicts.is_empty() && it.term >= self.status.term);
        let verdicts = &leaders.max_by_key(|it| it.term)?.verdicts;
        let problem = |id: NodeId| match verdicts.iter().find(|it| it.node_id == id.0) {
            Some(verdict) => Some((id, voter_problem::from_pb(verdict)?)),
            None => Some((id, VoterProblem::Unconfirmed)),
        };
        Some(self.voters().filter_map(problem).collect())
    }

    /// Whether calls from `from` reach `to`; `None` if that is not known.
    fn link(&self, own: &Observation, from: NodeId, to: NodeId) -> Option<bool> {
        let observation = self.observation_of(own, from)?;
        let is_reached = observation.reached.contains(&to.0);
        (is_reached || observation.unreachable.contains(&to.0)).then_some(is_reached)
    }

    /// Excludes the voter with the most broken links, until the others can all call each other.
    fn exclude_disconnected(&self, own: &Observation, problems: &mut Problems) {
        let mut healthy: BTreeSet<_> = self
            .voters()
            .filter(|id| !problems.contains_key(id))
            .collect();
        let broken = |id, other| match (self.link(own, id, other), self.link(own, other, id)) {
            (Some(true), Some(true)) => None,
            (Some(false), _) => Some(VoterProblem::CannotReach(other)),
            (_, Some(false)) => Some(VoterProblem::UnreachableFrom(other)),
            _ => Some(VoterProblem::Unconfirmed),
        };
        loop {
            let each = healthy.iter().map(|&id| {
                let others = healthy.iter().filter(|other| **other != id);
                (
                    id,
                    Vec::from_iter(others.filter_map(|other| broken(id, *other))),
                )
            });
            let worst = each.max_by_key(|(id, links)| (links.len(), !self.is_leader(*id)));
            let Some((id, problem)) = worst.and_then(|(id, links)| Some((id, *links.first()?)))
            else {
                return;
            };
            healthy.remove(&id);
            problems.insert(id, problem);
        }
    }
}
