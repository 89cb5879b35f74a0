//! The comparison of the members' states, by whoever leads.
//!
//! Owns the rounds: a checkpoint goes through the log, every member makes its digest at that very
//! entry, however far behind it is, and the leader asks all of them. Who differs from a majority of
//! the voters is told so, the leader itself among them. Without a majority nobody is judged. A member
//! that does not answer in time is only slow.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use futures_util::StreamExt;
use futures_util::stream::FuturesUnordered;
use model::NodeId;
use prost::Message;
use store_api::skeinpb as pb;
use tokio::sync::{Notify, oneshot, watch};
use tokio::time::{Instant, sleep, timeout, timeout_at};

use super::IntegrityMonitor;
use super::digest::Digest;
use crate::Raft;
use crate::status::{Member, RaftStatus, Role};
use crate::transport::PeerClients;
use crate::types::{EncodedBatch, Reply};
use crate::wire;

/// How long a round waits for digests. A large state takes its time, and so does one who lags.
const ROUND_TIMEOUT: Duration = Duration::from_secs(60);
/// How long a member may take to hear what came out.
const REPORT_TIMEOUT: Duration = Duration::from_secs(5);
/// After a round that found something the next one follows so soon: to see that all is well again.
/// It takes twice as long each time, up to the usual time.
const RECHECK_INTERVAL: Duration = Duration::from_secs(5);

/// Why a member has no digest.
pub(crate) const PAST_CHECKPOINT: &str = "a snapshot took this member beyond that entry";

/// Longer than any process runs.
const NEVER: Duration = Duration::from_secs(1 << 32);

/// What digests amount to.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Verdict {
    /// Nothing contradicts, and too few have answered to say more.
    Inconclusive,
    /// A majority of the voters has this one.
    Majority(Digest),
    /// Members differ, and no majority agrees.
    NoMajority,
}

fn tally(voters: &BTreeSet<NodeId>, digests: &BTreeMap<NodeId, Digest>) -> Verdict {
    let mut votes: BTreeMap<Digest, usize> = BTreeMap::new();
    for (id, digest) in digests {
        *votes.entry(*digest).or_default() += usize::from(voters.contains(id));
    }
    let most_common = votes.iter().max_by_key(|(_, count)| **count);
    match most_common {
        Some((digest, count)) if count * 2 > voters.len() => Verdict::Majority(*digest),
        _ if votes.len() > 1 => Verdict::NoMajority,
        _ => Verdict::Inconclusive,
    }
}

/// The rounds.
pub(crate) struct CheckRounds {
    pub(crate) raft: Raft,
    pub(crate) clients: PeerClients,
    pub(crate) status: watch::Receiver<RaftStatus>,
    pub(crate) monitor: Arc<IntegrityMonitor>,
    /// `None`: only when asked.
    pub(crate) interval: Option<Duration>,
    pub(crate) trigger: Arc<Notify>,
}

impl CheckRounds {
    /// Runs until its task is aborted; acts only while this node leads.
    pub(crate) async fn run(self) {
        let interval = self.interval.unwrap_or(NEVER);
        let first_recheck = RECHECK_INTERVAL.min(interval);
        let mut recheck = first_recheck;
        let mut wait = interval;
        loop {
            tokio::select! {
                () = sleep(wait) => {}
                () = self.trigger.notified() => {}
            }
            let found = match self.status_if_due() {
                Some(members) => self.round(&members).await,
                None => Ok(false),
            };
            let found = found.unwrap_or_else(|reason| {
                tracing::debug!(reason, "the members' states were not compared");
                false
            });
            wait = if found { recheck } else { interval };
            recheck = if found {
                (recheck * 2).min(interval)
            } else {
                first_recheck
            };
        }
    }

    /// Whom to compare, if it is for this node to do.
    fn status_if_due(&self) -> Option<RaftStatus> {
        let status = self.status.borrow().clone();
        let leads = status.role == Role::Leader && status.quorum;
        let compares = leads && !status.joint && status.members().count() > 1;
        (compares && !self.monitor.is_corrupt()).then_some(status)
    }

    /// One comparison. Says whether any two members differed.
    async fn round(&self, status: &RaftStatus) -> Result<bool, String> {
        let index = self.checkpoint().await?;
        let deadline = Instant::now() + ROUND_TIMEOUT;
        let voters: BTreeSet<NodeId> = status.voters.iter().map(|voter| voter.id).collect();
        let mut requests: FuturesUnordered<_> = status
            .members()
            .map(|member| async move { (member, self.digest_of(member, index).await) })
            .collect();
        let mut digests = BTreeMap::new();
        let mut notified = BTreeSet::new();
        let mut verdict = Verdict::Inconclusive;
        while let Ok(Some((member, response))) = timeout_at(deadline, requests.next()).await {
            match response {
                Ok(digest) => digests.insert(member.id, digest),
                Err(reason) => {
                    tracing::debug!(member = member.name, reason, "a member told no digest");
                    continue;
                }
            };
            verdict = tally(&voters, &digests);
            if let Verdict::Majority(digest) = verdict {
                let due = |it: &&Member| digests.contains_key(&it.id) && notified.insert(it.id);
                let due: Vec<&Member> = status.members().filter(due).collect();
                for member in due {
                    if digests[&member.id] != digest {
                        let name = &member.name;
                        tracing::error!(name, index, "a member's state is damaged: it is told so");
                    }
                    self.report_majority(member, digest).await;
                }
            }
        }
        if verdict == Verdict::NoMajority {
            let text = no_majority_message(status, &digests, index);
            for member in status.members().filter(|it| digests.contains_key(&it.id)) {
                self.report_no_majority(member, text.clone()).await;
            }
        }
        let different: BTreeSet<&Digest> = digests.values().collect();
        tracing::debug!(
            index,
            members = digests.len(),
            ?verdict,
            "compared the states"
        );
        Ok(different.len() > 1)
    }

    /// Puts a checkpoint into the log; its entry is applied here when this returns.
    async fn checkpoint(&self) -> Result<u64, String> {
        let batch = pb::Batch {
            checkpoint: true,
            ..pb::Batch::default()
        };
        let batch = EncodedBatch(Bytes::from(batch.encode_to_vec()));
        let (sender, response) = oneshot::channel();
        let reply = Reply::new(move |result| drop(sender.send(result)));
        let proposed = self.raft.client_write_ff(batch, Some(reply)).await;
        proposed.map_err(|fatal| fatal.to_string())?;
        let timed_out = |_| "no quorum answered".to_owned();
        let response = timeout(ROUND_TIMEOUT, response).await.map_err(timed_out)?;
        let written = response.map_err(|_| "raft stopped".to_owned())?;
        Ok(written.map_err(|error| error.to_string())?.log_id.index)
    }

    async fn digest_of(&self, member: &Member, index: u64) -> Result<Digest, String> {
        if member.id == self.raft_id() {
            let digest = self.monitor.digests().wait_for(index).await;
            return digest.ok_or_else(|| PAST_CHECKPOINT.to_owned());
        }
        let (mut client, address) = self.clients.connect(member)?;
        let request = address.request(pb::DigestStateRequest { index });
        let reply = client.digest_state(request).await;
        let reply = reply.map_err(|status| status.message().to_owned())?;
        let digest = wire::digest_from_pb(reply.into_inner().digest);
        let usable = digest.filter(|digest| digest.index == index && digest.has_known_format());
        usable.ok_or_else(|| "its digest is of another form".to_owned())
    }

    fn raft_id(&self) -> NodeId {
        self.status.borrow().id
    }

    async fn report_majority(&self, member: &Member, digest: Digest) {
        if member.id == self.raft_id() {
            return self.monitor.on_majority(digest).await;
        }
        let verdict = pb::judge_state_request::Verdict::Agreed(wire::digest_to_pb(&digest));
        self.report(member, verdict).await;
    }

    async fn report_no_majority(&self, member: &Member, text: String) {
        if member.id == self.raft_id() {
            return self.monitor.on_no_majority(text);
        }
        let verdict = pb::judge_state_request::Verdict::Undecided(text);
        self.report(member, verdict).await;
    }

    async fn report(&self, member: &Member, verdict: pb::judge_state_request::Verdict) {
        let send = async {
            let (mut client, address) = self.clients.connect(member)?;
            let verdict = Some(verdict);
            let request = address.request(pb::JudgeStateRequest { verdict });
            let sent = timeout(REPORT_TIMEOUT, client.judge_state(request)).await;
            let sent = sent.map_err(|_| "no answer".to_owned())?;
            sent.map_err(|status| status.message().to_owned())
        };
        if let Err(reason) = send.await {
            tracing::warn!(
                member = member.name,
                reason,
                "not told how the states compare"
            );
        }
    }
}

/// What differs, in words.
fn no_majority_message(
    status: &RaftStatus,
    digests: &BTreeMap<NodeId, Digest>,
    index: u64,
) -> String {
    let named = status.members().filter_map(|member| {
        let digest = digests.get(&member.id)?;
        Some(format!("{}: {digest}", member.name))
    });
    let named: Vec<String> = named.collect();
    format!(
        "the members' applied states differ as of log entry {index} ({}) and no majority of the \
         voters agrees, so none is healed: bring back members that are down, or find out which one \
         is right (operations.md, \"Members whose states differ\")",
        named.join(", ")
    )
}

#[cfg(test)]
mod tests {
    use super::*;

    fn verdict(voters: u64, digests: &[(u64, u32)]) -> Option<Result<u32, ()>> {
        let voters = (1..=voters).map(NodeId).collect();
        let digest = |crc32| Digest {
            index: 9,
            format: 1,
            crc32,
            length: 1,
        };
        let responses = digests.iter().map(|(id, crc)| (NodeId(*id), digest(*crc)));
        match tally(&voters, &responses.collect()) {
            Verdict::Inconclusive => None,
            Verdict::Majority(digest) => Some(Ok(digest.crc32)),
            Verdict::NoMajority => Some(Err(())),
        }
    }

    #[test]
    fn a_majority_of_the_voters_is_right() {
        assert_eq!(verdict(3, &[(1, 5), (2, 5), (3, 5)]), Some(Ok(5)));
        assert_eq!(verdict(3, &[(1, 5), (2, 6), (3, 6)]), Some(Ok(6)));
        assert_eq!(verdict(3, &[(2, 6), (3, 6)]), Some(Ok(6)), "one is down");
        assert_eq!(verdict(2, &[(1, 5), (2, 5)]), Some(Ok(5)));
    }

    #[test]
    fn without_one_nobody_is() {
        assert_eq!(verdict(3, &[(1, 5), (2, 6)]), Some(Err(())));
        assert_eq!(verdict(3, &[(1, 5), (2, 6), (3, 7)]), Some(Err(())));
        assert_eq!(verdict(2, &[(1, 5), (2, 6)]), Some(Err(())));
        assert_eq!(verdict(4, &[(1, 5), (2, 5), (3, 6), (4, 6)]), Some(Err(())));
    }

    #[test]
    fn too_few_answers_say_nothing() {
        assert_eq!(verdict(3, &[]), None);
        assert_eq!(verdict(3, &[(1, 5)]), None);
        assert_eq!(verdict(5, &[(1, 5), (2, 5)]), None);
    }

    #[test]
    fn learners_are_judged_and_judge_nobody() {
        assert_eq!(verdict(1, &[(1, 5), (8, 6), (9, 6)]), Some(Ok(5)));
        assert_eq!(verdict(3, &[(1, 5), (8, 5), (9, 5)]), None);
        assert_eq!(verdict(3, &[(1, 5), (8, 6)]), Some(Err(())));
    }
}
