//! Identifies the service that opened a loopback connection.
//!
//! The kernel reports the user and the inode of the client's socket. The caller is the session
//! whose command holds that socket. Only the sessions of that user and of root are asked, so one
//! user cannot claim another's connection. Otherwise, it is the user's static instance.

use std::cmp::Reverse;
use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::sync::{Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use futures_util::StreamExt;
use futures_util::stream::FuturesUnordered;
use proxy_server::Identified;
use service_local::owner::{self, Owner};
use tokio::sync::watch;
use tokio::time::{sleep, timeout};

use super::peer::Peer;
use super::quota::UserQuota;

/// After a start, the time that running `skein run` processes get to reconnect. Until then, a
/// connection that no session claims waits instead of being refused.
const RECONNECT_PERIOD: Duration = Duration::from_secs(2);
const RECONNECT_POLL_INTERVAL: Duration = Duration::from_millis(100);
/// The sessions that made the latest connections are asked first, so that a busy caller does not
/// wake all others.
const RECENT_SESSIONS: usize = 3;
/// How long the recent sessions have before all are asked.
const HEAD_START: Duration = Duration::from_millis(20);
/// Further connections of a user wait, so that they cannot crowd out other users'.
const MAX_SEARCHES_PER_USER: usize = 64;

/// The identity of each user that has static instances, or why it has none.
pub(super) type StaticIdentities = BTreeMap<u32, Result<Identified, String>>;

/// The possible callers on this node.
#[derive(Default)]
pub(super) struct CallerTable {
    state: Mutex<State>,
    searches: UserQuota<MAX_SEARCHES_PER_USER>,
    is_settled: watch::Sender<bool>,
}

#[derive(Default)]
struct State {
    sessions: BTreeMap<u64, Caller>,
    statics: StaticIdentities,
    /// Numbers the sessions, and orders their connections.
    counter: u64,
}

struct Caller {
    uid: u32,
    identity: Identified,
    peer: Peer,
    last_active: u64,
}

/// Keeps a session in the table until it is dropped.
pub(super) struct Membership<'a> {
    table: &'a CallerTable,
    id: u64,
}

/// A session that may hold a socket.
struct Candidate {
    id: u64,
    uid: u32,
    peer: Peer,
    last_active: u64,
}

/// The result of asking sessions for a socket.
#[derive(Debug, PartialEq, Eq)]
enum Claim {
    Session(u64),
    Unclaimed,
    /// It may belong to a session of this user, which did not respond.
    NoResponse,
}

impl CallerTable {
    pub(super) fn add_session(&self, uid: u32, identity: Identified, peer: Peer) -> Membership<'_> {
        let mut state = self.lock();
        state.counter += 1;
        let id = state.counter;
        let caller = Caller {
            uid,
            identity,
            peer,
            last_active: id,
        };
        state.sessions.insert(id, caller);
        Membership { table: self, id }
    }

    pub(super) fn set_statics(&self, statics: StaticIdentities) {
        self.lock().statics = statics;
    }

    /// Waits for the sessions of the node's previous process to reconnect.
    pub(super) async fn settle(&self) {
        sleep(RECONNECT_PERIOD).await;
        self.is_settled.send_replace(true);
    }

    pub(super) async fn identify(
        &self,
        client: SocketAddr,
        local: SocketAddr,
    ) -> Result<Identified, String> {
        let owner = owner::of_client(client, local)
            .map_err(|error| format!("failed to look up the client's socket: {error}"))?
            .ok_or("the client's socket is closed, or is in another network namespace")?;
        self.identify_owner(owner).await
    }

    async fn identify_owner(&self, owner: Owner) -> Result<Identified, String> {
        let uid = owner.uid;
        let _permit = self.searches.of(uid).acquire_owned().await;
        let mut is_retry = false;
        loop {
            let is_settled = *self.is_settled.borrow();
            match self.find(owner).await {
                Claim::Session(id) => {
                    return (self.record_connection(id))
                        .ok_or_else(|| "`skein run` has ended".into());
                }
                Claim::NoResponse => {
                    return Err("`skein run` did not respond; check whether it is suspended".into());
                }
                Claim::Unclaimed if !is_settled => sleep(RECONNECT_POLL_INTERVAL).await,
                Claim::Unclaimed => {
                    if let Some(identity) = self.lock().statics.get(&uid) {
                        return identity.clone();
                    }
                    // The kernel's list of children can skip a process while another one exits.
                    if std::mem::replace(&mut is_retry, true) {
                        return Err(format!(
                            "this process of uid {uid} does not run as a service; start it with \
                             `skein run SERVICE -- COMMAND`"
                        ));
                    }
                }
            }
        }
    }

    async fn find(&self, owner: Owner) -> Claim {
        let candidates = self.candidates(owner.uid);
        if candidates.len() <= RECENT_SESSIONS {
            return ask(&candidates, owner).await;
        }
        let (recent, others) = candidates.split_at(RECENT_SESSIONS);
        match timeout(HEAD_START, ask(recent, owner)).await {
            Ok(Claim::Session(id)) => Claim::Session(id),
            Ok(Claim::Unclaimed) => ask(others, owner).await,
            Ok(Claim::NoResponse) | Err(_) => ask(&candidates, owner).await,
        }
    }

    /// The sessions of `uid` and of root, the most recently active first.
    fn candidates(&self, uid: u32) -> Vec<Candidate> {
        let state = self.lock();
        let mut candidates: Vec<_> = (state.sessions.iter())
            .filter(|(_, caller)| caller.uid == uid || caller.uid == 0)
            .map(|(id, caller)| Candidate {
                id: *id,
                uid: caller.uid,
                peer: caller.peer.clone(),
                last_active: caller.last_active,
            })
            .collect();
        drop(state);
        candidates.sort_unstable_by_key(|candidate| Reverse(candidate.last_active));
        candidates
    }

    fn record_connection(&self, id: u64) -> Option<Identified> {
        let state = &mut *self.lock();
        let caller = state.sessions.get_mut(&id)?;
        state.counter += 1;
        caller.last_active = state.counter;
        Some(caller.identity.clone())
    }

    fn lock(&self) -> MutexGuard<'_, State> {
        self.state.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

impl Drop for Membership<'_> {
    fn drop(&mut self) {
        self.table.lock().sessions.remove(&self.id);
    }
}

/// Asks the candidates concurrently. Their process trees are disjoint, so the first claim decides.
async fn ask(candidates: &[Candidate], owner: Owner) -> Claim {
    let mut responses = FuturesUnordered::new();
    for candidate in candidates {
        responses.push(async move { (candidate, candidate.peer.holds_socket(owner.inode).await) });
    }
    let mut claim = Claim::Unclaimed;
    while let Some((candidate, response)) = responses.next().await {
        match response {
            Some(true) => return Claim::Session(candidate.id),
            None if candidate.uid == owner.uid && !candidate.peer.is_closed() => {
                claim = Claim::NoResponse;
            }
            Some(false) | None => {}
        }
    }
    claim
}

#[cfg(test)]
mod tests {
    use proxy_config::compiled::ResourceName;
    use service_local::Channel;
    use service_local::protocol::{NodeMessage, RunMessage};
    use tokio::net::UnixStream;
    use tokio::sync::Notify;

    use super::*;

    fn identity(name: &str) -> Identified {
        Identified {
            service: ResourceName {
                namespace: "default".into(),
                name: name.into(),
            },
            revoked: watch::channel(false).1,
        }
    }

    /// A `skein run` whose command holds the socket `held`.
    fn peer(held: u32) -> Peer {
        let (node, run) = UnixStream::pair().unwrap();
        let (peer, driver) = Peer::new();
        tokio::spawn(async move { driver.run(&mut Channel::new(node), &Notify::new()).await });
        tokio::spawn(async move {
            let mut channel = Channel::new(run);
            while let Ok(NodeMessage::FindSocket { id, inode }) = channel.receive().await {
                let found = inode == held;
                channel
                    .send(&RunMessage::SocketFound { id, found })
                    .unwrap();
            }
        });
        peer
    }

    fn settled() -> CallerTable {
        let table = CallerTable::default();
        table.is_settled.send_replace(true);
        table
    }

    async fn caller(table: &CallerTable, uid: u32, inode: u32) -> Option<String> {
        let identity = table.identify_owner(Owner { uid, inode }).await;
        Some(identity.ok()?.service.to_string())
    }

    #[tokio::test]
    async fn only_sessions_of_the_sockets_user_and_of_root_can_claim_it() {
        let table = settled();
        let _own: Vec<_> = (1..=6)
            .map(|inode| table.add_session(1000, identity(&format!("s{inode}")), peer(inode)))
            .collect();
        let root = table.add_session(0, identity("root"), peer(7));
        for inode in 1..=6 {
            assert_eq!(caller(&table, 1000, inode).await, Some(format!("s{inode}")));
        }
        assert_eq!(caller(&table, 1001, 1).await, None);
        assert_eq!(caller(&table, 0, 1).await, None);
        assert_eq!(caller(&table, 1001, 7).await.unwrap(), "root");
        drop(root);
        assert_eq!(caller(&table, 1001, 7).await, None);
    }

    #[tokio::test]
    async fn a_static_identity_applies_to_what_no_session_claims() {
        let table = settled();
        table.set_statics([(1000, Ok(identity("db")))].into());
        let _session = table.add_session(1000, identity("web"), peer(1));
        assert_eq!(caller(&table, 1000, 1).await.unwrap(), "web");
        assert_eq!(caller(&table, 1000, 2).await.unwrap(), "db");
        assert_eq!(caller(&table, 1001, 2).await, None);

        let (suspended, _driver) = Peer::new();
        let _suspended = table.add_session(1000, identity("batch"), suspended);
        assert_eq!(caller(&table, 1000, 1).await.unwrap(), "web");
        assert_eq!(caller(&table, 1000, 2).await, None);
    }

    #[tokio::test]
    async fn a_connection_waits_for_its_session_after_a_restart() {
        let table = CallerTable::default();
        let (identified, _session) = tokio::join!(biased; caller(&table, 1000, 1), async {
            table.add_session(1000, identity("web"), peer(1))
        });
        assert_eq!(identified.unwrap(), "web");
    }
}
