//! Data key replication: the leader exchanges key rings with every member.
//!
//! A key may seal only once a quorum of voters has it on disk, so Secrets stay readable after the
//! loss of a minority. Rings only gain keys, so no consensus is needed: if two leaders each
//! generate a key, both are kept and both decrypt.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use futures_util::StreamExt as _;
use futures_util::stream::FuturesUnordered;
use lifecycle::Backoff;
use model::NodeId;
use node_base::state::store::StoreHandle;
use store_raft::{Leader, Member, RaftStatus, Role, Store};

use super::DataKeys;

/// The Raft status changes with every write, so the topology is checked at most this often.
const POLL_INTERVAL: Duration = Duration::from_millis(200);
/// The delay before retrying members that did not respond.
const BACKOFF: Backoff = Backoff::new(Duration::from_millis(200), Duration::from_secs(10));

/// The part of the Raft status that determines which nodes exchange keys.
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

    /// Whether `has` holds for a quorum. In a joint configuration this requires all voters, which
    /// implies a majority of both sets.
    fn has_quorum(&self, has: impl Fn(&Member) -> bool) -> bool {
        let holding = self.voters.iter().filter(|voter| has(voter)).count();
        let enough = match self.joint {
            true => self.voters.len(),
            false => self.voters.len() / 2 + 1,
        };
        holding >= enough
    }
}

/// Replicates the data keys. Never returns.
pub async fn replicate(keys: DataKeys, store: StoreHandle) {
    let store = store.opened().await;
    let (mut status, mut versions) = (store.status_watch(), keys.0.version.subscribe());
    let mut replicator = Replicator {
        keys,
        store,
        member_versions: BTreeMap::new(),
        synced_version: None,
    };
    let (mut term, mut backoff) = (None, BACKOFF);
    loop {
        versions.borrow_and_update();
        let topology = Topology::of(&status.borrow_and_update());
        if term != topology.leader_term {
            // A member may have lost its disk since an earlier term.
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
            () = topology_changed => backoff.reset(),
            Ok(()) = versions.changed() => backoff.reset(),
            () = backoff.wait(), if !is_done => {}
        }
    }
}

struct Replicator {
    keys: DataKeys,
    store: Store,
    /// The ring version that each member last reported in this term.
    member_versions: BTreeMap<NodeId, usize>,
    /// This node's ring version at its last exchange with a leader. A follower starts an exchange
    /// when it differs: its file may have been lost, or a rotation may have started here.
    synced_version: Option<usize>,
}

impl Replicator {
    /// Brings all members to the same ring, generating the first key if needed. Returns whether all
    /// have it. Sealing is enabled as soon as a quorum has the key, so a hung member delays
    /// nothing.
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
            // Start over when the ring changes, so that every member gets the new version.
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
                    // An unresponsive member must not delay a new key.
                    Ok(()) = versions.changed() => continue,
                };
                match finished {
                    Some((id, theirs)) => {
                        member_versions.extend(theirs.map(|version| (id, version)))
                    }
                    None => return members.iter().all(|member| has(member_versions, member)),
                }
            }
        }
    }

    /// Exchanges keys with the leader if this node's ring has changed. Returns whether they are in
    /// sync.
    async fn follow(&mut self, leader: Option<&Leader>) -> bool {
        if let Some(leader) = leader
            && self.synced_version != Some(self.keys.version())
        {
            // The leader responds with the merged ring.
            self.synced_version = exchange_keys(&self.store, &self.keys, &leader.peer_addr).await;
        }
        self.synced_version == Some(self.keys.version())
    }
}

/// Returns whether the key was generated and saved.
async fn generate_first_key(keys: &DataKeys) -> bool {
    let keys = keys.clone();
    match tokio::task::spawn_blocking(move || keys.generate_first()).await {
        Ok(Ok(())) => true,
        Ok(Err(error)) => {
            tracing::error!(
                %error,
                "failed to save the data key; Secrets cannot be stored"
            );
            false
        }
        // The runtime is shutting down.
        Err(_) => false,
    }
}

/// Sends this node's keys to a member and imports the member's. Returns the member's ring version.
async fn exchange_keys(store: &Store, keys: &DataKeys, peer_addr: &str) -> Option<usize> {
    let response = store_server::share_keys(store, peer_addr, keys.export()).await;
    let response = response.inspect_err(|status| {
        tracing::debug!(%status, peer_addr, "failed to exchange data keys");
    });
    let (keys, response) = (keys.clone(), response.ok()?);
    // Importing writes to the disk.
    let imported = tokio::task::spawn_blocking(move || keys.import(&response))
        .await
        .ok()?;
    imported
        .inspect_err(|reason| tracing::error!(reason, peer_addr, "failed to import data keys"))
        .ok()
}

#[cfg(test)]
mod tests {
    use std::path::Path;

    use mesh_gossip::KeyRing;
    use store_disk::DataDir;
    use store_raft::StoreConfig;

    use super::*;

    /// A replicator that acts as the leader of whatever topology it is given.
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
    async fn seals_only_while_a_quorum_has_the_key() {
        let dir = tempfile::tempdir().unwrap();
        let mut replicator = leader(dir.path()).await;
        let me = member(replicator.store.id(), "127.0.0.1:1");
        assert!(
            replicator
                .lead(&topology(vec![me.clone()], Vec::new()))
                .await
        );
        assert!(seals(&replicator.keys));
        // These members are unreachable.
        let others = [2, 3].map(|id| member(NodeId(id), "127.0.0.1:1"));
        let grown = [&[me], &others[..]].concat();
        assert!(!replicator.lead(&topology(grown, Vec::new())).await);
        assert!(!seals(&replicator.keys));
    }

    #[tokio::test]
    async fn a_hung_member_does_not_delay_sealing() {
        let dir = tempfile::tempdir().unwrap();
        let mut replicator = leader(dir.path()).await;
        let (keys, store) = (replicator.keys.clone(), replicator.store.clone());
        // Accepts connections but never responds.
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
            // The same holds for the key of a rotation.
            keys.rotate().unwrap();
            assert!(!seals(&keys));
            sealing().await;
        };
        // This call starts before the leader's, so it also times out first.
        let call = store_server::share_keys(&store, &address, keys.export());
        tokio::select! {
            biased;
            _ = call => panic!("sealing waited for the hung member"),
            _ = replicator.lead(&topology) => panic!("sealing waited for all members"),
            () = both => {}
            () = tokio::time::sleep(Duration::from_secs(30)) => panic!("sealing was never enabled"),
        }
    }
}
