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
const LOOK_EVERY: Duration = Duration::from_millis(200);
/// The pause before those are asked again that did not answer, and the longest one.
const RETRY: Duration = Duration::from_millis(200);
const RETRY_MAX: Duration = Duration::from_secs(10);

/// What of the status decides whom to tell.
#[derive(PartialEq, Eq)]
struct Seat {
    leads: Option<u64>,
    leader: Option<Leader>,
    voters: Arc<[Member]>,
    learners: Arc<[Member]>,
    joint: bool,
}

impl Seat {
    fn of(status: &RaftStatus) -> Self {
        Self {
            leads: (status.role == Role::Leader).then_some(status.term),
            leader: status.leader.clone(),
            voters: status.voters.clone(),
            learners: status.learners.clone(),
            joint: status.joint,
        }
    }

    /// Whether most voters have something. Between two sets of voters, most of both is asked for: all
    /// of both are most of each.
    fn is_held(&self, has: impl Fn(&Member) -> bool) -> bool {
        let holding = self.voters.iter().filter(|voter| has(voter)).count();
        let enough = match self.joint {
            true => self.voters.len(),
            false => self.voters.len() / 2 + 1,
        };
        holding >= enough
    }
}

/// Shares the data keys for as long as this node runs.
pub(crate) async fn share(parts: Arc<Parts>) {
    let store = parts.opened().await;
    let keys = parts.data_keys.clone();
    let (mut status, mut count) = (store.status_watch(), keys.0.known.subscribe());
    let mut sharing = Sharing {
        keys,
        store,
        holders: BTreeMap::new(),
        told: None,
    };
    let (mut term, mut pause) = (None, RETRY);
    loop {
        count.borrow_and_update();
        let seat = Seat::of(&status.borrow_and_update());
        if term != seat.leads {
            // Who told another leader may have lost its disk since.
            sharing.holders.clear();
            sharing.keys.set_sealing(None);
            term = seat.leads;
        }
        let is_done = match &seat {
            Seat { leads: Some(_), .. } => sharing.lead(&seat).await,
            Seat { leader, .. } => sharing.follow(leader.as_ref()).await,
        };
        let moved = async {
            while status.changed().await.is_ok() {
                tokio::time::sleep(LOOK_EVERY).await;
                if Seat::of(&status.borrow_and_update()) != seat {
                    return;
                }
            }
            std::future::pending().await
        };
        tokio::select! {
            () = moved => pause = RETRY,
            Ok(()) = count.changed() => pause = RETRY,
            () = tokio::time::sleep(pause), if !is_done => pause = (2 * pause).min(RETRY_MAX),
        }
    }
}

struct Sharing {
    keys: DataKeys,
    store: Store,
    /// How much each member knew when it last answered this leader.
    holders: BTreeMap<NodeId, usize>,
    /// How much this node knew when a leader last heard of it: its file may be gone at the start, and a key may
    /// be made here.
    told: Option<usize>,
}

impl Sharing {
    /// Brings all members to the same keys, and makes one if there is none. Whether all have them. What
    /// most voters have seals at once: one that is frozen holds nobody up.
    async fn lead(&mut self, seat: &Seat) -> bool {
        let (keys, store, holders) = (&self.keys, &self.store, &mut self.holders);
        let me = store.id();
        let mut known = keys.0.known.subscribe();
        let members: Vec<&Member> = seat.voters.iter().chain(seat.learners.iter()).collect();
        loop {
            let (count, newest) = keys.newest();
            let has = |holders: &BTreeMap<NodeId, usize>, member: &Member| {
                member.id == me || holders.get(&member.id) == Some(&count)
            };
            let lack = members.iter().filter(|member| !has(holders, member));
            let asked = lack.map(async |member| {
                let told = tell(store, keys, &member.peer_addr).await;
                (member.id, told)
            });
            let mut asked: FuturesUnordered<_> = asked.collect();
            // Until somebody has more: then all others are told.
            while keys.known() == count {
                let is_held = seat.is_held(|member| has(holders, member));
                if is_held && count == 0 {
                    if !mint(keys).await {
                        return false;
                    }
                    break;
                }
                keys.set_sealing(newest.as_deref().filter(|_| is_held));
                let told = tokio::select! {
                    told = asked.next() => told,
                    // Who does not answer holds up no key that was made here, or came from another.
                    Ok(()) = known.changed() => continue,
                };
                match told {
                    Some((id, told)) => holders.extend(told.map(|told| (id, told))),
                    None => return members.iter().all(|member| has(holders, member)),
                }
            }
        }
    }

    /// Tells the leader what it may not know, and hears what it does. Whether that is done.
    async fn follow(&mut self, leader: Option<&Leader>) -> bool {
        if let Some(leader) = leader
            && self.told != Some(self.keys.known())
        {
            // It answers with what both know then.
            self.told = tell(&self.store, &self.keys, &leader.peer_addr).await;
        }
        self.told == Some(self.keys.known())
    }
}

/// Makes the first key. Whether that went well.
async fn mint(keys: &DataKeys) -> bool {
    let keys = keys.clone();
    match tokio::task::spawn_blocking(move || keys.mint()).await {
        Ok(Ok(())) => true,
        Ok(Err(fault)) => {
            tracing::error!(%fault, "cannot keep a data key; no Secret can be stored");
            false
        }
        // The runtime ends, and this with it.
        Err(_) => false,
    }
}

/// Tells a member all keys, and takes over what it has; how much that is.
async fn tell(store: &Store, keys: &DataKeys, peer_addr: &str) -> Option<usize> {
    let answer = store_server::share_keys(store, peer_addr, keys.letter()).await;
    let answer = answer.inspect_err(|status| {
        tracing::debug!(%status, peer_addr, "data keys were not shared");
    });
    let (keys, answer) = (keys.clone(), answer.ok()?);
    // The disk may be slow.
    let taken = tokio::task::spawn_blocking(move || keys.take(&answer))
        .await
        .ok()?;
    taken
        .inspect_err(|why| tracing::error!(why, peer_addr, "cannot take data keys over"))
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
    async fn leader(dir: &Path) -> Sharing {
        let data = DataDir::open(dir).unwrap();
        Sharing {
            keys: DataKeys::load(dir, KeyRing::development()),
            store: Store::start(StoreConfig::new(data)).await.unwrap(),
            holders: BTreeMap::new(),
            told: None,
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

    fn seat(voters: Vec<Member>, learners: Vec<Member>) -> Seat {
        Seat {
            leads: Some(1),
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
        let mut sharing = leader(dir.path()).await;
        let me = member(sharing.store.id(), "127.0.0.1:1");
        assert!(sharing.lead(&seat(vec![me.clone()], Vec::new())).await);
        assert!(seals(&sharing.keys));
        // Nobody listens there.
        let others = [2, 3].map(|id| member(NodeId(id), "127.0.0.1:1"));
        let grown = [&[me], &others[..]].concat();
        assert!(!sharing.lead(&seat(grown, Vec::new())).await);
        assert!(!seals(&sharing.keys));
    }

    #[tokio::test]
    async fn a_member_that_is_frozen_holds_no_seal_up() {
        let dir = tempfile::tempdir().unwrap();
        let mut sharing = leader(dir.path()).await;
        let (keys, store) = (sharing.keys.clone(), sharing.store.clone());
        // It takes connections, and says nothing.
        let frozen = std::net::TcpListener::bind("127.0.0.1:0").unwrap();
        let address = frozen.local_addr().unwrap().to_string();
        let me = member(sharing.store.id(), "127.0.0.1:1");
        let seat = seat(vec![me], vec![member(NodeId(2), &address)]);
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
        let asked = store_server::share_keys(&store, &address, keys.letter());
        tokio::select! {
            biased;
            _ = asked => panic!("it waited for an answer"),
            _ = sharing.lead(&seat) => panic!("it waited for all"),
            () = both => {}
            () = tokio::time::sleep(Duration::from_secs(30)) => panic!("the keys never seal"),
        }
    }
}
