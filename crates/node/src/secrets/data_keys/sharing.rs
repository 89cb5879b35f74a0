//! How the data keys get to every node: the leader tells all members, and hears what they have.
//!
//! Owns when a key may seal: once most voters have it on their disks, so that whatever outlives the
//! loss of a minority can be opened. What rings know only grows, so nodes need not agree on one: two leaders
//! that each made a key leave two, and both open.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use futures_util::StreamExt as _;
use futures_util::stream::FuturesUnordered;
use model::NodeId;
use store_raft::{Leader, Member, RaftStatus, Role, Store};

use super::DataKeys;
use crate::runtime::parts::Parts;

/// The status changes with every write; who leads and who is there is looked at so often at most.
const POLL_INTERVAL: Duration = Duration::from_millis(200);
/// The pause before those are asked again that did not answer, and the longest one.
const BACKOFF_MIN: Duration = Duration::from_millis(200);
const BACKOFF_MAX: Duration = Duration::from_secs(10);

/// What of the status decides whom to tell.
#[derive(PartialEq, Eq)]
struct Topology {
    leader_term: Option<u64>,
    leader: Option<Leader>,
    voters: Arc<[Member]>,
    learners: Arc<[Member]>,
    joint: bool,
}

impl Topology {
    fn of(status: &RaftStatus) -> Self {
        Self {
            leader_term: (status.role == Role::Leader).then_some(status.term),
            leader: status.leader.clone(),
            voters: status.voters.clone(),
            learners: status.learners.clone(),
            joint: status.joint,
        }
    }

    /// Whether most voters have something. Between two sets of voters, most of both is asked for: all
    /// of both are most of each.
    fn has_quorum(&self, has: impl Fn(&Member) -> bool) -> bool {
        let holding = self.voters.iter().filter(|voter| has(voter)).count();
        let enough = match self.joint {
            true => self.voters.len(),
            false => self.voters.len() / 2 + 1,
        };
        holding >= enough
    }
}

/// Shares the data keys for as long as this node runs.
pub(crate) async fn replicate(parts: Arc<Parts>) {
    let store = parts.opened().await;
    let keys = parts.data_keys.clone();
    let (mut status, mut versions) = (store.status_watch(), keys.0.version.subscribe());
    let mut replicator = Replicator {
        keys,
        store,
        member_versions: BTreeMap::new(),
        synced_version: None,
    };
    let (mut term, mut backoff) = (None, BACKOFF_MIN);
    loop {
        versions.borrow_and_update();
        let topology = Topology::of(&status.borrow_and_update());
        if term != topology.leader_term {
            // Who told another leader may have lost its disk since.
            replicator.member_versions.clear();
            replicator.keys.set_sealing(None);
            term = topology.leader_term;
        }
        let is_done = match &topology {
            Topology {
                leader_term: Some(_),
                ..
            } => replicator.lead(&topology).await,
            Topology { leader, .. } => replicator.follow(leader.as_ref()).await,
        };
        let topology_changed = async {
            while status.changed().await.is_ok() {
                tokio::time::sleep(POLL_INTERVAL).await;
                if Topology::of(&status.borrow_and_update()) != topology {
                    return;
                }
            }
            std::future::pending().await
        };
        tokio::select! {
            () = topology_changed => backoff = BACKOFF_MIN,
            Ok(()) = versions.changed() => backoff = BACKOFF_MIN,
            () = tokio::time::sleep(backoff), if !is_done => backoff = (2 * backoff).min(BACKOFF_MAX),
        }
    }
}

struct Replicator {
    keys: DataKeys,
    store: Store,
    /// How much each member knew when it last answered this leader.
    member_versions: BTreeMap<NodeId, usize>,
    /// How much this node knew when a leader last heard of it: its file may be gone at the start, and a key may
    /// be made here.
    synced_version: Option<usize>,
}

impl Replicator {
    /// Brings all members to the same keys, and makes one if there is none. Whether all have them. What
    /// most voters have seals at once: one that is frozen holds nobody up.
    async fn lead(&mut self, topology: &Topology) -> bool {
        let (keys, store, member_versions) = (&self.keys, &self.store, &mut self.member_versions);
        let me = store.id();
        let mut versions = keys.0.version.subscribe();
        let members: Vec<&Member> = topology
            .voters
            .iter()
            .chain(topology.learners.iter())
            .collect();
        loop {
            let (version, newest) = keys.newest();
            let has = |member_versions: &BTreeMap<NodeId, usize>, member: &Member| {
                member.id == me || member_versions.get(&member.id) == Some(&version)
            };
            let behind = members
                .iter()
                .filter(|member| !has(member_versions, member));
            let exchanges = behind.map(async |member| {
                let theirs = exchange_keys(store, keys, &member.peer_addr).await;
                (member.id, theirs)
            });
            let mut exchanges: FuturesUnordered<_> = exchanges.collect();
            // Until somebody has more: then all others are told.
            while keys.version() == version {
                let has_quorum = topology.has_quorum(|member| has(member_versions, member));
                if has_quorum && version == 0 {
                    if !generate_first_key(keys).await {
                        return false;
                    }
                    break;
                }
                keys.set_sealing(newest.as_deref().filter(|_| has_quorum));
                let finished = tokio::select! {
                    finished = exchanges.next() => finished,
                    // Who does not answer holds up no key that was made here, or came from another.
                    Ok(()) = versions.changed() => continue,
                };
                match finished {
                    Some((id, theirs)) => member_versions.extend(theirs.map(|told| (id, told))),
                    None => return members.iter().all(|member| has(member_versions, member)),
                }
            }
        }
    }

    /// Tells the leader what it may not know, and hears what it does. Whether that is done.
    async fn follow(&mut self, leader: Option<&Leader>) -> bool {
        if let Some(leader) = leader
            && self.synced_version != Some(self.keys.version())
        {
            // It answers with what both know then.
            self.synced_version = exchange_keys(&self.store, &self.keys, &leader.peer_addr).await;
        }
        self.synced_version == Some(self.keys.version())
    }
}

/// Makes the first key. Whether that went well.
async fn generate_first_key(keys: &DataKeys) -> bool {
    let keys = keys.clone();
    match tokio::task::spawn_blocking(move || keys.generate_first()).await {
        Ok(Ok(())) => true,
        Ok(Err(error)) => {
            tracing::error!(fault = %error, "cannot keep a data key; no Secret can be stored");
            false
        }
        // The runtime ends, and this with it.
        Err(_) => false,
    }
}

/// Tells a member all keys, and takes over what it has; how much that is.
async fn exchange_keys(store: &Store, keys: &DataKeys, peer_addr: &str) -> Option<usize> {
    let response = store_server::share_keys(store, peer_addr, keys.export()).await;
    let response = response.inspect_err(|status| {
        tracing::debug!(%status, peer_addr, "data keys were not shared");
    });
    let (keys, response) = (keys.clone(), response.ok()?);
    // The disk may be slow.
    let imported = tokio::task::spawn_blocking(move || keys.import(&response))
        .await
        .ok()?;
    imported
        .inspect_err(|reason| {
            tracing::error!(why = reason, peer_addr, "cannot take data keys over")
        })
        .ok()
}

#[cfg(test)]
mod tests {
    use std::path::Path;

    use mesh_gossip::KeyRing;
    use store_disk::DataDir;
    use store_raft::StoreConfig;

    use super::*;

    /// A node that takes itself for the leader of whatever seat it is given.
    async fn leader(dir: &Path) -> Replicator {
        let data = DataDir::open(dir).unwrap();
        Replicator {
            keys: DataKeys::load(dir, KeyRing::development()),
            store: Store::start(StoreConfig::new(data)).await.unwrap(),
            member_versions: BTreeMap::new(),
            synced_version: None,
        }
    }

    fn member(id: NodeId, peer_addr: &str) -> Member {
        Member {
            id,
            name: "a".to_owned(),
            peer_addr: peer_addr.to_owned(),
            client_addr: "127.0.0.1:1".to_owned(),
        }
    }

    fn topology(voters: Vec<Member>, learners: Vec<Member>) -> Topology {
        Topology {
            leader_term: Some(1),
            leader: None,
            voters: voters.into(),
            learners: learners.into(),
            joint: false,
        }
    }

    fn seals(keys: &DataKeys) -> bool {
        keys.state().sealing.is_some()
    }

    #[tokio::test]
    async fn it_seals_while_most_voters_have_the_key_and_no_longer() {
        let dir = tempfile::tempdir().unwrap();
        let mut replicator = leader(dir.path()).await;
        let me = member(replicator.store.id(), "127.0.0.1:1");
        assert!(
            replicator
                .lead(&topology(vec![me.clone()], Vec::new()))
                .await
        );
        assert!(seals(&replicator.keys));
        // Nobody listens there.
        let others = [2, 3].map(|id| member(NodeId(id), "127.0.0.1:1"));
        let grown = [&[me], &others[..]].concat();
        assert!(!replicator.lead(&topology(grown, Vec::new())).await);
        assert!(!seals(&replicator.keys));
    }

    #[tokio::test]
    async fn a_member_that_is_frozen_holds_no_seal_up() {
        let dir = tempfile::tempdir().unwrap();
        let mut replicator = leader(dir.path()).await;
        let (keys, store) = (replicator.keys.clone(), replicator.store.clone());
        // It takes connections, and says nothing.
        let frozen = std::net::TcpListener::bind("127.0.0.1:0").unwrap();
        let address = frozen.local_addr().unwrap().to_string();
        let me = member(replicator.store.id(), "127.0.0.1:1");
        let topology = topology(vec![me], vec![member(NodeId(2), &address)]);
        let sealing = async || {
            while !seals(&keys) {
                tokio::time::sleep(Duration::from_millis(5)).await;
            }
        };
        let both = async {
            sealing().await;
            // Nor one that takes its place.
            keys.rotate().unwrap();
            assert!(!seals(&keys));
            sealing().await;
        };
        // Asked before the leader asks, so it is given up before the leader gives it up.
        let call = store_server::share_keys(&store, &address, keys.export());
        tokio::select! {
            biased;
            _ = call => panic!("it waited for an answer"),
            _ = replicator.lead(&topology) => panic!("it waited for all"),
            () = both => {}
            () = tokio::time::sleep(Duration::from_secs(30)) => panic!("the keys never seal"),
        }
    }
}
