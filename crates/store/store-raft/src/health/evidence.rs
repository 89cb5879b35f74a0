//! What probes have shown about the other members, and when.

use std::collections::BTreeMap;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, SystemTime};

use model::NodeId;
use prost::Message;
use store_api::skeinpb::Observation;
use tokio::sync::watch;
use tokio::time::Instant;
use tonic::metadata::{MetadataMap, MetadataValue};

use crate::status::RaftStatus;

/// The pause between two probes of one member, unless this node's observation changes.
pub(crate) const PROBE_INTERVAL: Duration = Duration::from_secs(1);
/// The metadata that holds the sender's observation.
const OBSERVATION_KEY: &str = "skein-observation-bin";
/// Present while the sender has stalled. The observation is public API, so it cannot gain a field.
const STALLED_KEY: &str = "skein-stalled";
/// The sender's wall clock, in seconds since the Unix epoch.
const CLOCK_KEY: &str = "skein-clock";

/// The evidence about one member.
#[derive(Debug, Clone, Default)]
pub(crate) struct PeerEvidence {
    /// When it last responded to a probe.
    pub(crate) reached_at: Option<Instant>,
    /// Whether the last probe failed.
    pub(crate) is_failing: bool,
    /// Its last observation, with the time of arrival.
    pub(crate) observed: Option<(Observation, Instant)>,
    /// Whether it had stalled at that time.
    pub(crate) is_stalled: bool,
    /// Its wall clock at that time.
    pub(crate) clock: Option<(u64, Instant)>,
    /// The last term in which it was known to follow a leader, and when.
    pub(crate) followed: Option<(u64, Instant)>,
}

/// Connects the probes, in both directions, with the status task.
#[derive(Debug, Default)]
pub(crate) struct Evidence {
    /// This node's observation. A change is sent to the other members at once.
    pub(crate) own: watch::Sender<Observation>,
    /// Sent with the observation.
    pub(crate) is_stalled: AtomicBool,
    pub(crate) peers: watch::Sender<BTreeMap<NodeId, PeerEvidence>>,
}

impl Evidence {
    /// Adds this node's observation to a probe or its response.
    pub(crate) fn attach(&self, metadata: &mut MetadataMap) {
        let encoded = self.own.borrow().encode_to_vec();
        metadata.insert_bin(OBSERVATION_KEY, MetadataValue::from_bytes(&encoded));
        metadata.insert(CLOCK_KEY, wall_clock().into());
        if self.is_stalled.load(Ordering::Relaxed) {
            metadata.insert(STALLED_KEY, MetadataValue::from_static("1"));
        }
    }

    /// Records the observation in a probe or its response.
    pub(crate) fn receive(&self, metadata: &MetadataMap, now: Instant) {
        let encoded = metadata
            .get_bin(OBSERVATION_KEY)
            .and_then(|it| it.to_bytes().ok());
        let Some(observation) = encoded.and_then(|it| Observation::decode(it).ok()) else {
            return;
        };
        let mut may_be_back = false;
        self.update(NodeId(observation.node_id), |peer| {
            let is_news = peer
                .observed
                .as_ref()
                .is_none_or(|(last, _)| *last != observation);
            may_be_back = peer.is_failing && is_news;
            peer.is_stalled = metadata.contains_key(STALLED_KEY);
            peer.clock = metadata
                .get(CLOCK_KEY)
                .and_then(|it| Some((it.to_str().ok()?.parse().ok()?, now)));
            if observation.follows {
                peer.followed = Some((observation.term, now));
            }
            peer.observed = Some((observation, now));
        });
        if may_be_back {
            // Wakes the probes, so that a restarted member counts again without delay.
            self.own.send_modify(|_| ());
        }
    }

    pub(crate) fn update(&self, id: NodeId, change: impl FnOnce(&mut PeerEvidence)) {
        self.peers
            .send_modify(|peers| change(peers.entry(id).or_default()));
    }
}

/// Counts the voters that report that they cannot call this member. A voter that this member cannot
/// probe counts too, if one of those shows that it is running.
pub(crate) fn unserved_voters(
    status: &RaftStatus,
    peers: &BTreeMap<NodeId, PeerEvidence>,
) -> usize {
    let voters = || {
        status
            .voters
            .iter()
            .filter_map(|it| peers.get_key_value(&it.id))
    };
    let reports = || {
        let observations = voters()
            .filter(|(_, peer)| !peer.is_failing)
            .filter_map(|(_, peer)| Some(&peer.observed.as_ref()?.0));
        observations.filter(|it| it.unreachable.contains(&status.id.0))
    };
    let cut_off = voters()
        .filter(|(id, peer)| peer.is_failing && reports().any(|it| it.reached.contains(&id.0)));
    if planted::is(planted::Bug::UnreachableLeader) {
        return reports().count();
    }
    reports().count() + cut_off.count()
}

/// The wall clock, in seconds since the Unix epoch.
pub(crate) fn wall_clock() -> u64 {
    host::wall_clock()
        .duration_since(SystemTime::UNIX_EPOCH)
        .unwrap_or_default()
        .as_secs()
}
