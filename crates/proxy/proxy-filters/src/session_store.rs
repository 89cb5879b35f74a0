//! What `oidc` filters need from the store. The node implements it, and sees only ciphertext.
//!
//! A *realm* holds the sessions of one filter. Its token is derived from the filter's secret, so only
//! a node that has this secret can name it.
//!
//! A logout of all of a user's sessions is listed as one more ended session, whose id holds the user
//! and the time. So it also covers sessions that the store has never seen.

use std::collections::{BTreeSet, HashMap};
use std::path::{Path, PathBuf};
use std::pin::Pin;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Arc, Weak};
use std::time::{Duration, SystemTime};
use std::{fmt, fs, io};

use base64::prelude::{BASE64_URL_SAFE_NO_PAD, Engine};
use parking_lot::{Mutex, MutexGuard};
use proxy_config::filter::oidc::LIFETIME_MAX;
use serde::{Deserialize, Serialize};
use sha2::{Digest, Sha256};
use tokio::runtime::Handle;
use tokio::time::{sleep, timeout};

const CALL_TIMEOUT: Duration = Duration::from_secs(5);
/// How often a node asks for the sessions that other nodes have ended.
const SYNC_INTERVAL: Duration = Duration::from_secs(1);

/// Identifies a session. It begins with the session's expiry, so ids sort by that.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub struct SessionId(pub u128);

impl SessionId {
    const RANDOM_BITS: u32 = 88;
    /// The first of those bits is set if the others are a [`UserId`].
    const USER_FLAG: u128 = 1 << (Self::RANDOM_BITS - 1);

    /// A random id of a session that expires at this time.
    pub fn new(expires: u64) -> Self {
        let random = rand::random::<u128>() % Self::USER_FLAG;
        Self((u128::from(expires) << Self::RANDOM_BITS) | random)
    }

    /// In seconds since the epoch.
    pub fn expires(self) -> u64 {
        (self.0 >> Self::RANDOM_BITS) as u64
    }

    /// Stands for the sessions that `user` has started up to `time`, and outlasts all of them.
    fn of_user(user: UserId, time: u64) -> Self {
        let expires = u128::from(time + LIFETIME_MAX.as_secs());
        Self((expires << Self::RANDOM_BITS) | Self::USER_FLAG | user.0)
    }

    /// The inverse of [`Self::of_user`].
    fn as_user(self) -> Option<(UserId, u64)> {
        let time = self.expires().saturating_sub(LIFETIME_MAX.as_secs());
        (self.0 & Self::USER_FLAG != 0).then_some((UserId::new(self.0), time))
    }
}

/// Identifies a user within a realm.
#[derive(Clone, Copy, PartialEq, Eq, Hash)]
pub(crate) struct UserId(u128);

impl UserId {
    pub(crate) fn new(digest: u128) -> Self {
        Self(digest % SessionId::USER_FLAG)
    }
}

/// An operation on a realm.
#[derive(Debug, Clone)]
pub enum Operation {
    /// Returns the `value` and `revision` of a session, or 0 if there is none.
    Get(SessionId),
    /// Writes a value if the session is at this revision, and returns as `Get` does afterwards.
    Swap(SessionId, i64, String),
    /// Deletes a session, lists it as ended, and returns its last `value`.
    End(SessionId),
    /// Returns the sessions that have `ended` since this cursor, and the next cursor as `value`.
    ListEnded(String),
}

/// The result of an [`Operation`].
#[derive(Debug, Clone, Default)]
pub struct Outcome {
    /// A session's value, or a cursor.
    pub value: String,
    /// The revision of the session's last change.
    pub revision: i64,
    /// Ended sessions.
    pub ended: Vec<SessionId>,
}

/// An operation in flight. The error is for the log.
pub type StoreCall<'a> = Pin<Box<dyn Future<Output = Result<Outcome, String>> + Send + 'a>>;

/// Linearizable storage of sessions.
pub trait SessionStore: Send + Sync {
    /// Every operation is safe to repeat.
    fn call<'a>(&'a self, realm: &'a [u8], operation: Operation) -> StoreCall<'a>;
}

/// The realms of a node, and their store.
#[derive(Default)]
pub struct Realms {
    store: Mutex<Option<Weak<dyn SessionStore>>>,
    open: Mutex<HashMap<Vec<u8>, Weak<Realm>>>,
}

impl fmt::Debug for Realms {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Realms").finish_non_exhaustive()
    }
}

impl Realms {
    /// Uses `store` until the caller drops it.
    pub fn connect(&self, store: &Arc<dyn SessionStore>) {
        *lock(&self.store) = Some(Arc::downgrade(store));
    }

    /// Returns the realm with this token, which outlasts a change of its filter. It may read a file.
    pub(crate) fn open(
        self: &Arc<Self>,
        token: Vec<u8>,
        cache_dir: Option<&Path>,
        runtime: &Handle,
    ) -> Arc<Realm> {
        let mut open = lock(&self.open);
        open.retain(|_, realm| realm.strong_count() > 0);
        if let Some(realm) = open.get(&token).and_then(Weak::upgrade) {
            return realm;
        }
        let file = cache_dir.map(|dir| dir.join(format!("oidc/{}.json", realm_name(&token))));
        let saved = file
            .as_ref()
            .and_then(|it| serde_json::from_slice(&fs::read(it).ok()?).ok());
        let mut ended: Ended = saved.unwrap_or_default();
        ended.users = ended.all.iter().filter_map(|id| id.as_user()).collect();
        let realm = Arc::new(Realm {
            realms: self.clone(),
            token: token.clone(),
            file,
            ended: Mutex::new(ended),
            generation: AtomicU64::new(0),
            is_reachable: AtomicBool::new(true),
        });
        open.insert(token, Arc::downgrade(&realm));
        runtime.spawn(follow(Arc::downgrade(&realm)));
        realm
    }
}

/// The public name of the realm with this token.
pub fn realm_name(token: &[u8]) -> String {
    BASE64_URL_SAFE_NO_PAD.encode(&Sha256::digest(token)[..18])
}

/// A node's access to one realm, with its copy of the ended sessions.
pub(crate) struct Realm {
    realms: Arc<Realms>,
    token: Vec<u8>,
    file: Option<PathBuf>,
    ended: Mutex<Ended>,
    generation: AtomicU64,
    is_reachable: AtomicBool,
}

#[derive(Clone, Default, Serialize, Deserialize)]
struct Ended {
    all: BTreeSet<SessionId>,
    /// Ended on this node, and not yet in the store.
    unsent: BTreeSet<SessionId>,
    /// An index of `all`: when each user last logged out everywhere.
    #[serde(skip)]
    users: HashMap<UserId, u64>,
}

impl Ended {
    fn insert(&mut self, id: SessionId) {
        self.all.insert(id);
        if let Some((user, time)) = id.as_user() {
            let latest = self.users.entry(user).or_default();
            *latest = time.max(*latest);
        }
    }
}

impl Realm {
    pub(crate) async fn call(&self, operation: Operation) -> Result<Outcome, String> {
        let store = lock(&self.realms.store).as_ref().and_then(Weak::upgrade);
        let store = store.ok_or("the store is not open")?;
        let result = timeout(CALL_TIMEOUT, store.call(&self.token, operation)).await;
        result.map_err(|_| "the store timed out")?
    }

    /// Whether the last synchronization worked. Requests do not wait for the store otherwise.
    pub(crate) fn is_reachable(&self) -> bool {
        self.is_reachable.load(Ordering::Relaxed)
    }

    /// Changes after a session has ended. Read it before [`Self::has_ended`].
    pub(crate) fn generation(&self) -> u64 {
        self.generation.load(Ordering::Acquire)
    }

    pub(crate) fn has_ended(&self, id: SessionId) -> bool {
        lock(&self.ended).all.contains(&id)
    }

    /// The sessions of `user` that started before this time have ended.
    pub(crate) fn earliest_start(&self, user: UserId) -> u64 {
        lock(&self.ended)
            .users
            .get(&user)
            .map_or(0, |time| time + 1)
    }

    /// Ends all sessions of `user`, as [`Self::end`] ends one.
    pub(crate) async fn end_user(&self, user: UserId) {
        let time = now().max(self.earliest_start(user));
        self.end(SessionId::of_user(user, time)).await;
    }

    /// Ends a session here at once, and elsewhere when the store allows. Returns its last value.
    pub(crate) async fn end(&self, id: SessionId) -> Option<String> {
        self.edit(|ended| {
            ended.insert(id);
            ended.unsent.insert(id);
        });
        match self.is_reachable() {
            true => self.send_end(id).await,
            false => None,
        }
    }

    async fn send_end(&self, id: SessionId) -> Option<String> {
        let outcome = self.call(Operation::End(id)).await.ok()?;
        self.edit(|ended| _ = ended.unsent.remove(&id));
        Some(outcome.value)
    }

    fn edit(&self, change: impl FnOnce(&mut Ended)) {
        let (ended, now) = (&mut *lock(&self.ended), now());
        change(ended);
        for ids in [&mut ended.all, &mut ended.unsent] {
            while ids.first().is_some_and(|id| id.expires() < now) {
                if let Some((user, time)) = ids.pop_first().and_then(SessionId::as_user)
                    && ended.users.get(&user) == Some(&time)
                {
                    ended.users.remove(&user);
                }
            }
        }
        self.generation.fetch_add(1, Ordering::Release);
    }

    async fn synchronize(&self, cursor: &mut String) {
        let listed = self.call(Operation::ListEnded(cursor.clone())).await;
        let was_reachable = self.is_reachable.swap(listed.is_ok(), Ordering::Relaxed);
        let listed = match listed {
            Ok(listed) => listed,
            Err(error) if was_reachable && !cursor.is_empty() => {
                tracing::warn!(error, "OIDC sessions stay valid without a refresh");
                return;
            }
            Err(_) => return,
        };
        *cursor = listed.value;
        if !listed.ended.is_empty() {
            self.edit(|ended| listed.ended.into_iter().for_each(|id| ended.insert(id)));
        }
        let unsent = lock(&self.ended).unsent.clone();
        for id in unsent {
            if self.send_end(id).await.is_none() {
                break;
            }
        }
    }

    fn save(&self) -> io::Result<()> {
        let Some(file) = &self.file else {
            return Ok(());
        };
        let ended = lock(&self.ended).clone();
        file.parent().map_or(Ok(()), fs::create_dir_all)?;
        atomic_file::replace(file, &serde_json::to_vec(&ended)?)
    }
}

/// Keeps the ended sessions current and on disk, until the realm is dropped.
async fn follow(realm: Weak<Realm>) {
    let (mut cursor, mut saved) = (String::new(), 0);
    while let Some(realm) = realm.upgrade() {
        realm.synchronize(&mut cursor).await;
        if saved != realm.generation() {
            saved = realm.generation();
            if let Ok(Err(error)) = tokio::task::spawn_blocking(move || realm.save()).await {
                tracing::warn!(%error, "failed to save the ended OIDC sessions");
            }
        }
        sleep(SYNC_INTERVAL).await;
    }
}

/// Seconds since the epoch.
pub(crate) fn now() -> u64 {
    SystemTime::UNIX_EPOCH
        .elapsed()
        .unwrap_or_default()
        .as_secs()
}

pub(crate) fn lock<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock()
}
