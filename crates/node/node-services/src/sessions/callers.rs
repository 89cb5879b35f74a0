//! Identifies the service that opened a loopback connection.
//!
//! The kernel reports the user and the inode of the client's socket. The caller is the session
//! whose command holds that socket. Only the sessions of that user and of root are asked, so one
//! user cannot claim another's connection. Otherwise, it is the user's static instance.
//!
//! No process holds a socket that has been closed. It counts for one of the services of its user,
//! unless the choice could change what the policy decides.

use std::cmp::Reverse;
use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::time::Duration;

use futures_util::StreamExt;
use futures_util::stream::FuturesUnordered;
use parking_lot::{Mutex, MutexGuard};
use proxy_server::{Identified, OWN_SOCKET_TOS, TcpCallee};
use service_local::owner::{self, Client, Owner};
use tokio::sync::watch;
use tokio::time::{sleep, timeout};

use super::hazards::HIDDEN_REMEDY;
use super::peer::{Holding, Peer};
use super::quota::UserQuota;
use super::warnings::Warnings;
use crate::keys::followers::Followers;

/// After a start, the time that running `skein run` processes get to reconnect. Until then, a
/// connection that no session claims waits instead of being refused.
const RECONNECT_PERIOD: Duration = Duration::from_secs(2);
/// The further time for sessions that have connected, and are not yet accepted.
const OPENING_PERIOD: Duration = Duration::from_secs(6);
/// How long a session that has ended still counts for the connections that its command has closed.
const EXPIRY_DELAY: Duration = Duration::from_secs(2);
const RECONNECT_POLL_INTERVAL: Duration = Duration::from_millis(100);
/// How long a socket may take to close after its process has given up the descriptor.
const CLOSE_TIME: Duration = Duration::from_millis(100);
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
    openings: watch::Sender<()>,
    pub(super) warnings: Warnings,
    pub(super) followers: Followers,
}

/// Held by a client that may be about to add a session.
pub(super) type Opening = watch::Receiver<()>;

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
    /// It may belong to a process that this session could not inspect.
    Hidden(u64),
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

    pub(super) fn opening(&self) -> Opening {
        self.openings.subscribe()
    }

    /// Waits for the sessions of the node's previous process to reconnect.
    pub(super) async fn settle(&self) {
        sleep(RECONNECT_PERIOD).await;
        drop(timeout(OPENING_PERIOD, self.openings.closed()).await);
        self.is_settled.send_replace(true);
    }

    async fn settled(&self) {
        drop(self.is_settled.subscribe().wait_for(|it| *it).await);
    }

    pub(super) async fn identify(
        &self,
        client: SocketAddr,
        local: SocketAddr,
        callee: Option<TcpCallee>,
    ) -> Result<Identified, String> {
        let look_up = || {
            owner::of_client(client, local)
                .map_err(|error| format!("failed to look up the client's socket: {error}"))
        };
        let owner = match look_up()? {
            Client::Open(owner) => {
                let claim = self.claim(owner).await;
                let identity = self.identity_for(&claim, owner.uid);
                if matches!(claim, Claim::Session(_)) {
                    return identity;
                }
                if identity.is_err() && callee.is_some() && matches!(look_up()?, Client::Open(_)) {
                    sleep(CLOSE_TIME).await;
                }
                // An open socket can change its options, and some of them hide it from the look-up.
                match look_up()? {
                    Client::Closed(_) => Some(owner),
                    Client::NotFound if identity.is_err() => None,
                    Client::Open(_) | Client::NotFound => return identity,
                }
            }
            Client::Closed(owner) => owner,
            Client::NotFound => None,
        };
        if owner.is_some_and(|it| it.tos == OWN_SOCKET_TOS) {
            return Err("the proxy's own connections are no Service's".to_owned());
        }
        self.settled().await;
        let uid = owner.map(|it| it.uid);
        let identity = uid.and_then(|uid| self.identity_of_user(uid, callee.as_ref()));
        identity.ok_or_else(|| {
            if owner::has_unread_data(client, local).unwrap_or(true) {
                self.report_loss(uid, local);
            }
            "the client's socket is closed, or is in another network namespace".to_owned()
        })
    }

    /// The identity of an open socket at the keys port. The node's user needs a session, because
    /// any namespace's config can make the proxy connect there.
    pub(super) async fn identify_for_keys(&self, owner: Owner) -> Result<Identified, String> {
        let claim = self.claim(owner).await;
        let identity = self.identity_for(&claim, owner.uid)?;
        if !matches!(claim, Claim::Session(_)) && owner.uid == rustix::process::geteuid().as_raw() {
            return Err("the node's user reaches keys only under `skein run`".to_owned());
        }
        Ok(identity)
    }

    async fn claim(&self, owner: Owner) -> Claim {
        let _permit = self.searches.of(owner.uid).acquire_owned().await;
        let mut is_retry = false;
        loop {
            let is_settled = *self.is_settled.borrow();
            match self.find(owner).await {
                Claim::Unclaimed | Claim::Hidden(_) if !is_settled => {
                    sleep(RECONNECT_POLL_INTERVAL).await
                }
                // The kernel's list of children can skip a process while another one exits.
                Claim::Unclaimed | Claim::Hidden(_) if !is_retry && !self.has_static(owner.uid) => {
                    is_retry = true
                }
                claim => return claim,
            }
        }
    }

    fn has_static(&self, uid: u32) -> bool {
        self.lock().statics.contains_key(&uid)
    }

    /// The identity of an open socket of `uid`.
    fn identity_for(&self, claim: &Claim, uid: u32) -> Result<Identified, String> {
        let ended = "`skein run` has ended";
        let state = &mut *self.lock();
        match (claim, state.statics.get(&uid)) {
            (Claim::Session(id), _) => {
                let caller = state.sessions.get_mut(id).ok_or(ended)?;
                state.counter += 1;
                caller.last_active = state.counter;
                Ok(caller.identity.clone())
            }
            (Claim::NoResponse, _) => {
                Err("`skein run` did not respond; check whether it is suspended".into())
            }
            (_, Some(identity)) => identity.clone(),
            (Claim::Hidden(id), None) => {
                let caller = state.sessions.get(id).ok_or(ended)?;
                let reason = format!(
                    "a call of uid {uid} has no identity, and `skein run` may not inspect that \
                     user's processes of {}; {HIDDEN_REMEDY}",
                    caller.identity.service
                );
                self.warnings.add_incident(&reason);
                caller.peer.warn(reason.clone());
                Err(reason)
            }
            (Claim::Unclaimed, None) => Err(format!(
                "this process of uid {uid} does not run as a service; start it with \
                 `skein run SERVICE -- COMMAND`"
            )),
        }
    }

    /// The identity of a closed socket: the most recently active service of its user, which any
    /// process of that user could ask to run. An HTTP instance is told its caller, so there is no
    /// choice without `callee`. Root's sessions count only for root: the user that a command switches
    /// to, such as `nobody`, may also run unrelated processes.
    fn identity_of_user(&self, uid: u32, callee: Option<&TcpCallee>) -> Option<Identified> {
        let state = self.lock();
        let of_static = state.statics.get(&uid).map(Result::as_ref);
        let of_static = of_static.transpose().ok()?;
        let mut sessions = Vec::from_iter(state.sessions.values().filter(|it| it.uid == uid));
        sessions.sort_unstable_by_key(|it| Reverse(it.last_active));
        let identities = sessions.iter().map(|it| &it.identity).chain(of_static);
        // The policy protects a Service from others, and not from the user that runs it.
        let (own, others): (Vec<_>, Vec<_>) =
            identities.partition(|it| callee.is_some_and(|callee| callee.service == it.service));
        let chosen = *others.first().or_else(|| own.first())?;
        let is_alike = |other: &&Identified| {
            other.service == chosen.service
                || callee.is_some_and(|it| it.treats_alike(&chosen.service, &other.service))
        };
        others.iter().all(is_alike).then(|| chosen.clone())
    }

    /// The sender sees no error, so every session that may be the sender's is warned.
    fn report_loss(&self, uid: Option<u32>, local: SocketAddr) {
        let mut warning = format!(
            "data for the service at {local} was dropped, because a process on this machine closed \
             its connection before it could be identified; start the sender with \
             `skein run --isolate`"
        );
        let has_session = |uid| self.lock().sessions.values().any(|it| it.uid == uid);
        if let Some(uid) = uid.filter(|uid| has_session(0) && !has_session(*uid)) {
            warning += &format!(", or with `--user {uid}` if its command switches to that user");
        }
        self.warnings.add_incident(&warning);
        for caller in self.lock().sessions.values() {
            if caller.uid == 0 || uid.is_none_or(|uid| uid == caller.uid) {
                caller.peer.warn(warning.clone());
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
            Ok(Claim::NoResponse | Claim::Hidden(_)) | Err(_) => ask(&candidates, owner).await,
        }
    }

    /// The sessions of `uid` and of root, the most recently active first.
    fn candidates(&self, uid: u32) -> Vec<Candidate> {
        let state = self.lock();
        let mut candidates: Vec<_> = (state.sessions.iter())
            .filter(|(_, caller)| {
                (caller.uid == uid || caller.uid == 0) && !caller.peer.is_closed()
            })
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

    fn lock(&self) -> MutexGuard<'_, State> {
        self.state.lock()
    }
}

impl Membership<'_> {
    /// Leaves the table once the command's last connections have been identified.
    pub(super) async fn expire(self) {
        self.table.settled().await;
        sleep(EXPIRY_DELAY).await;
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
        responses.push(async move { (candidate, candidate.peer.holds_socket(owner).await) });
    }
    let mut claim = Claim::Unclaimed;
    while let Some((candidate, response)) = responses.next().await {
        match response {
            Some(Holding::Yes) => return Claim::Session(candidate.id),
            Some(Holding::Hidden) if claim == Claim::Unclaimed => {
                claim = Claim::Hidden(candidate.id)
            }
            None if candidate.uid == owner.uid && !candidate.peer.is_closed() => {
                claim = Claim::NoResponse;
            }
            Some(_) | None => {}
        }
    }
    claim
}

#[cfg(test)]
mod tests;
