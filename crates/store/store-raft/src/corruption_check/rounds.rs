//! The leader's side of the corruption check.
//!
//! In each round, a checkpoint entry goes through the log. Every member computes its digest at
//! exactly that entry, however far behind it is, and the leader collects them. Each member,
//! including the leader, is then sent the majority's digest. Without a majority, no member is
//! marked corrupt, and neither is a member that responds late.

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
use super::digest::{Digest, digest_from_pb, digest_to_pb};
use crate::state_machine::Raft;
use crate::status::{Member, RaftStatus, Role};
use crate::transport::PeerClients;
use crate::types::{EncodedBatch, Reply};

/// How long a round waits for digests. A large state or a lagging member takes time.
const ROUND_TIMEOUT: Duration = Duration::from_secs(60);
/// The timeout for sending the result to a member.
const REPORT_TIMEOUT: Duration = Duration::from_secs(5);
/// After a mismatch, the next round follows this soon to verify the repair. The delay doubles each
/// time, up to the normal interval.
const RECHECK_INTERVAL: Duration = Duration::from_secs(5);

/// The error for a member that skipped the checkpoint.
pub(crate) const PAST_CHECKPOINT: &str = "a snapshot moved this member past that entry";

/// Longer than any process runs.
const NEVER: Duration = Duration::from_secs(1 << 32);

/// The result of comparing digests.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Verdict {
    /// No digests differ, but too few members have responded.
    Inconclusive,
    /// A majority of the voters has this digest.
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

/// The task that runs corruption check rounds.
pub(crate) struct CheckRounds {
    pub(crate) raft: Raft,
    pub(crate) clients: PeerClients,
    pub(crate) status: watch::Receiver<RaftStatus>,
    pub(crate) monitor: Arc<IntegrityMonitor>,
    /// `None` runs a round only when triggered.
    pub(crate) interval: Option<Duration>,
    pub(crate) trigger: Arc<Notify>,
}

impl CheckRounds {
    /// Runs until its task is aborted. Only acts while this node is the leader.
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
                tracing::debug!(reason, "skipped the corruption check");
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

    /// The current status, if this node should run a round now.
    fn status_if_due(&self) -> Option<RaftStatus> {
        let status = self.status.borrow().clone();
        let leads = status.role == Role::Leader && status.quorum;
        let compares = leads && !status.joint && status.members().count() > 1;
        (compares && !self.monitor.is_corrupt()).then_some(status)
    }

    /// Runs one round. Returns whether any two members differed.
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
                    tracing::debug!(
                        member = member.name,
                        reason,
                        "failed to get a member's digest"
                    );
                    continue;
                }
            };
            verdict = tally(&voters, &digests);
            if let Verdict::Majority(digest) = verdict {
                let due = |member: &&Member| {
                    digests.contains_key(&member.id) && notified.insert(member.id)
                };
                let due: Vec<&Member> = status.members().filter(due).collect();
                for member in due {
                    if digests[&member.id] != digest {
                        let name = &member.name;
                        tracing::error!(name, index, "a member's state is corrupt; notifying it");
                    }
                    self.report_majority(member, digest).await;
                }
            }
        }
        if verdict == Verdict::NoMajority {
            let text = no_majority_message(status, &digests, index);
            for member in status
                .members()
                .filter(|member| digests.contains_key(&member.id))
            {
                self.report_no_majority(member, text.clone()).await;
            }
        }
        let different: BTreeSet<&Digest> = digests.values().collect();
        tracing::debug!(
            index,
            members = digests.len(),
            ?verdict,
            "completed the corruption check"
        );
        Ok(different.len() > 1)
    }

    /// Appends a checkpoint entry, and returns its index once it is applied here.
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
        let timed_out = |_| "no quorum responded".to_owned();
        let response = timeout(ROUND_TIMEOUT, response).await.map_err(timed_out)?;
        let written = response.map_err(|_| "raft has stopped".to_owned())?;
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
        let digest = digest_from_pb(reply.into_inner().digest);
        let usable = digest.filter(|digest| digest.index == index && digest.has_known_format());
        usable.ok_or_else(|| "the digest has an unknown format".to_owned())
    }

    fn raft_id(&self) -> NodeId {
        self.status.borrow().id
    }

    async fn report_majority(&self, member: &Member, digest: Digest) {
        if member.id == self.raft_id() {
            return self.monitor.on_majority(digest).await;
        }
        let verdict = pb::judge_state_request::Verdict::Agreed(digest_to_pb(&digest));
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
            let sent = sent.map_err(|_| "timed out".to_owned())?;
            sent.map_err(|status| status.message().to_owned())
        };
        if let Err(reason) = send.await {
            tracing::warn!(
                member = member.name,
                reason,
                "failed to send the corruption check result to a member"
            );
        }
    }
}

/// The message that lists each member's digest when there is no majority.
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
        "the members' applied states differ at log entry {index} ({}) and no majority of the \
         voters agrees, so no member is repaired: bring back members that are down, or find out \
         which state is correct (operations.md, \"A corruption alarm\")",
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
    fn a_majority_of_the_voters_decides() {
        assert_eq!(verdict(3, &[(1, 5), (2, 5), (3, 5)]), Some(Ok(5)));
        assert_eq!(verdict(3, &[(1, 5), (2, 6), (3, 6)]), Some(Ok(6)));
        assert_eq!(verdict(3, &[(2, 6), (3, 6)]), Some(Ok(6)), "one is down");
        assert_eq!(verdict(2, &[(1, 5), (2, 5)]), Some(Ok(5)));
    }

    #[test]
    fn differing_digests_without_a_majority_decide_nothing() {
        assert_eq!(verdict(3, &[(1, 5), (2, 6)]), Some(Err(())));
        assert_eq!(verdict(3, &[(1, 5), (2, 6), (3, 7)]), Some(Err(())));
        assert_eq!(verdict(2, &[(1, 5), (2, 6)]), Some(Err(())));
        assert_eq!(verdict(4, &[(1, 5), (2, 5), (3, 6), (4, 6)]), Some(Err(())));
    }

    #[test]
    fn too_few_digests_are_inconclusive() {
        assert_eq!(verdict(3, &[]), None);
        assert_eq!(verdict(3, &[(1, 5)]), None);
        assert_eq!(verdict(5, &[(1, 5), (2, 5)]), None);
    }

    #[test]
    fn learners_are_checked_but_do_not_count_toward_a_majority() {
        assert_eq!(verdict(1, &[(1, 5), (8, 6), (9, 6)]), Some(Ok(5)));
        assert_eq!(verdict(3, &[(1, 5), (8, 5), (9, 5)]), None);
        assert_eq!(verdict(3, &[(1, 5), (8, 6)]), Some(Err(())));
    }
}
