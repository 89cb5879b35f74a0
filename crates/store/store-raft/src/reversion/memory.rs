//! What members tell each other about their progress, and what follows from it. Does no I/O.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use model::NodeId;
use store_api::skeinpb as pb;
use store_disk::{Sighting, Sightings};
use tokio::time::Instant;

use crate::status::{Member, RaftStatus, Role};
use crate::types::LogId;
use crate::wire;

/// How long the reported end of a log counts: a few probes.
const REPORT_LIFETIME: Duration = Duration::from_secs(3);

/// Sent with probes and votes, in both directions.
#[derive(Clone, prost::Message)]
pub(super) struct Note {
    #[prost(uint64, tag = "1")]
    pub(super) sender: u64,
    /// The sender's current [`Sighting`].
    #[prost(uint64, tag = "2")]
    start: u64,
    #[prost(uint64, tag = "3")]
    index: u64,
    /// The end of its log.
    #[prost(message, optional, tag = "4")]
    last: Option<pb::LogId>,
    /// Its sightings of the receiver, newest first.
    #[prost(uint64, repeated, tag = "5")]
    seen_starts: Vec<u64>,
    #[prost(uint64, repeated, tag = "6")]
    seen_indexes: Vec<u64>,
    /// It has given up its log, and will return under a new id.
    #[prost(bool, tag = "7")]
    pub(super) has_diverged: bool,
}

#[derive(Debug)]
pub(super) struct Memory {
    id: NodeId,
    pub(super) sightings: Sightings,
    /// Stays set after this member has caught up.
    pub(super) was_reverted: bool,
    /// Since then, the first commit index of a current leader, or when this member was seen leading.
    due: Option<u64>,
    leading_since: Option<Instant>,
    /// What the disk held at this start.
    found: Sighting,
    own: Sighting,
    last: Option<LogId>,
    voters: Arc<[Member]>,
    /// The end of each other member's log, and when it was reported.
    ends: BTreeMap<NodeId, (LogId, Instant)>,
    diverged: BTreeSet<NodeId>,
}

impl Memory {
    /// A counter would repeat itself after a revert, so starts are numbered by the time, `now`.
    /// `saved` is `None` if the file is damaged, which says nothing about the log.
    pub(super) fn start(id: NodeId, saved: Option<Sightings>, index: u64, now: u64) -> Self {
        let found = Sighting {
            start: saved.as_ref().map_or(u64::MAX, |it| it.start),
            index,
        };
        let saved = saved.unwrap_or_default();
        let start = now.max(saved.start + 1);
        Self {
            id,
            was_reverted: saved.is_reverted,
            sightings: Sightings { start, ..saved },
            due: None,
            leading_since: None,
            found,
            own: Sighting { start, index: 0 },
            last: None,
            voters: Arc::default(),
            ends: BTreeMap::new(),
            diverged: BTreeSet::new(),
        }
    }

    /// The others must not remember a start that this disk does not.
    pub(super) fn withhold_start(&mut self) {
        self.own.start = 0;
    }

    pub(super) fn observe(&mut self, status: &RaftStatus, last: Option<LogId>, durable: u64) {
        (self.own.index, self.last) = (status.applied.min(durable).max(self.own.index), last);
        self.voters = status.voters.clone();
        self.diverged.retain(|id| status.member(*id).is_some());
        self.ends.retain(|id, _| status.member(*id).is_some());
        self.sightings
            .peers
            .retain(|id, _| status.member(NodeId(*id)).is_some() || !status.quorum);
    }

    pub(super) fn hear_commit(&mut self, index: u64) {
        if self.sightings.is_reverted {
            self.due.get_or_insert(index);
        }
    }

    /// A leader that was resumed with its memory takes a moment to see that it has no quorum.
    pub(super) fn has_caught_up(&mut self, status: &RaftStatus, now: Instant) -> bool {
        let leads = self.sightings.is_reverted && status.role == Role::Leader && status.quorum;
        self.leading_since = leads.then_some(self.leading_since.unwrap_or(now));
        self.leading_since
            .is_some_and(|since| now - since >= REPORT_LIFETIME)
            || self.due.is_some_and(|due| self.own.index >= due)
    }

    pub(super) fn note_for(&self, peer: NodeId) -> Note {
        let seen = self.sightings.peers.get(&peer.0).into_iter().flatten();
        let (seen_starts, seen_indexes) = seen.map(|it| (it.start, it.index)).unzip();
        Note {
            sender: self.id.0,
            start: self.own.start,
            index: self.own.index,
            last: self.last.as_ref().map(wire::log_id_to_pb),
            seen_starts,
            seen_indexes,
            has_diverged: false,
        }
    }

    /// Removes a start from `note` that is not known yet, and returns whether it had one.
    pub(super) fn remove_new_start(&self, note: &mut Note) -> bool {
        let mut known = self.sightings.peers.get(&note.sender).into_iter().flatten();
        let is_new = note.start != 0 && known.all(|it| it.start != note.start);
        if is_new {
            note.start = 0;
        }
        is_new
    }

    /// Returns whether the sightings must be saved at once.
    pub(super) fn receive(&mut self, note: &Note, now: Instant) -> bool {
        let end = note.last.as_ref().map(wire::log_id_from_pb);
        self.ends
            .extend(end.map(|end| (NodeId(note.sender), (end, now))));
        self.diverged
            .extend(note.has_diverged.then_some(NodeId(note.sender)));
        let known = self.sightings.peers.entry(note.sender).or_default();
        let is_new_start = note.start != 0 && known.iter().all(|it| it.start != note.start);
        if is_new_start {
            *known = [
                Sighting {
                    start: note.start,
                    index: 0,
                },
                known[0],
            ];
        }
        if note.start != 0 && known[0].start == note.start {
            known[0].index = known[0].index.max(note.index);
        }

        let mut seen = note.seen_starts.iter().zip(&note.seen_indexes);
        // A virtual machine that is reverted with its memory continues the same start.
        let is_resumed = seen
            .clone()
            .any(|(start, index)| *start == self.own.start && *index > self.own.index);
        let earlier = seen.find(|(start, _)| **start != self.own.start);
        let is_ahead = earlier
            .is_some_and(|(start, index)| *start > self.found.start || *index > self.found.index);
        let is_news = (is_ahead || is_resumed) && !self.was_reverted;
        self.was_reverted |= is_news;
        self.sightings.is_reverted |= is_news;
        is_news || is_new_start
    }

    /// A reverted member may have acknowledged entries that the candidate lacks. But if no voter has
    /// more than the candidate, there is nothing to wait for, as when all were reverted together.
    pub(super) fn may_support(&self, candidate: Option<LogId>, now: Instant) -> bool {
        let has_no_more = |voter: &Member| {
            let end = self.ends.get(&voter.id);
            voter.id == self.id
                || self.diverged.contains(&voter.id)
                || end
                    .is_some_and(|(end, at)| Some(*end) <= candidate && now - *at < REPORT_LIFETIME)
        };
        !self.sightings.is_reverted
            || (!self.voters.is_empty() && self.voters.iter().all(has_no_more))
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    /// A call and its response.
    fn exchange(caller: &mut Memory, callee: &mut Memory) {
        callee.receive(&caller.note_for(callee.id), Instant::now());
        caller.receive(&callee.note_for(caller.id), Instant::now());
    }

    #[test]
    fn a_process_that_is_resumed_from_a_copy_must_reach_a_new_commit_index() {
        let new = |id| Memory::start(NodeId(id), Some(Sightings::default()), 0, 1);
        let (mut member, mut copy, mut peer) = (new(1), new(1), new(2));
        copy.hear_commit(0);
        member.own.index = 5;
        exchange(&mut member, &mut peer);
        exchange(&mut copy, &mut peer);
        assert!(!copy.may_support(None, Instant::now()));
        copy.hear_commit(7);
        for applied in 0..9 {
            let status = RaftStatus {
                applied,
                ..RaftStatus::not_open(copy.id, None)
            };
            copy.observe(&status, None, applied);
            assert_eq!(copy.has_caught_up(&status, Instant::now()), applied >= 7);
        }
    }

    proptest! {
        /// Each step may restart the member, may add entries, and may be seen by the peer.
        #[test]
        fn a_copy_is_reported_exactly_if_the_peer_has_seen_something_later(
            steps in prop::collection::vec((any::<bool>(), 0..2_u64, any::<bool>()), 1..8),
            copy in any::<prop::sample::Index>(),
            calls_first in any::<bool>(),
        ) {
            let new = |id| Memory::start(NodeId(id), Some(Sightings::default()), 0, 1);
            let (mut member, mut peer) = (new(1), new(2));
            let (mut index, mut disks, mut seen) = (0, Vec::new(), (0, 0));
            for (restarts, entries, is_seen) in steps {
                if restarts {
                    // The clock does not advance.
                    member = Memory::start(member.id, Some(member.sightings), index, 1);
                }
                index += entries;
                member.own.index = index;
                if is_seen {
                    exchange(&mut member, &mut peer);
                    seen = (member.own.start, index);
                }
                prop_assert!(!member.was_reverted && !peer.was_reverted);
                disks.push((member.sightings.clone(), index));
            }
            let (saved, index) = copy.get(&disks).clone();
            let is_older = (saved.start, index) < seen;
            let mut member = Memory::start(member.id, Some(saved), index, 100);
            match calls_first {
                true => exchange(&mut member, &mut peer),
                false => exchange(&mut peer, &mut member),
            }
            prop_assert_eq!(member.was_reverted, is_older);
            let restarted = Memory::start(member.id, Some(member.sightings), index, 101);
            prop_assert_eq!(restarted.may_support(None, Instant::now()), !is_older);
        }
    }
}
