//! Hashes and verifies passwords with bcrypt, on the node that receives them.
//!
//! Hashing is slow by design, so it runs off the runtime with limited concurrency and a fair,
//! bounded queue. A brute-force attack therefore slows mainly its own logins. Passwords never reach
//! the Raft log.

mod queue;

use std::collections::HashSet;
use std::net::IpAddr;
use std::sync::Arc;

use bcrypt::BcryptError;
use parking_lot::Mutex;
use rpc::greedy::{self, Resource};
use sha2::{Digest, Sha256};
use store_api::errors;
use store_api::verdict::Proposed;
use store_mvcc::PasswordHash;
use tonic::Status;

use self::queue::{Full, Queue};

/// The bcrypt cost, as in etcd: about 50 ms per hash.
const COST: u32 = 10;
/// bcrypt ignores the rest of a longer password.
const PASSWORD_BYTES_MAX: usize = 72;
const CONCURRENT_HASHES_MAX: usize = 2;
/// Hashes that may be queued. Beyond that, the client with the most gets "too many requests".
const PENDING_HASHES_MAX: usize = 4_096;
/// Correct passwords that are remembered, and as many wrong ones. At the limit, all are forgotten.
const VERIFIED_MAX: usize = 16_384;
/// Verified for an unknown user, so that timing does not reveal which users exist. Its salt and
/// hash are all zeros.
const DUMMY_HASH: &str = "$2b$10$.....................................................";

/// Why a password cannot be set.
#[derive(Debug, thiserror::Error)]
pub enum PasswordError {
    /// The password is empty.
    #[error("the password is empty; specify one, or add the user with no_password")]
    Empty,
    /// bcrypt would truncate the password.
    #[error("the password is longer than {PASSWORD_BYTES_MAX} bytes; shorten it")]
    TooLong,
    /// bcrypt failed.
    #[error("failed to hash the password: {0}")]
    Hashing(String),
}

/// Hashes a new password as the Auth service does, for offline recovery. Blocks.
///
/// # Errors
/// [`PasswordError`].
pub fn hash_password(password: &str) -> Result<PasswordHash, PasswordError> {
    check_length(password)?;
    salted_hash(password).map_err(|error| PasswordError::Hashing(error.to_string()))
}

fn check_length(password: &str) -> Result<(), PasswordError> {
    match password.len() {
        0 => Err(PasswordError::Empty),
        1..=PASSWORD_BYTES_MAX => Ok(()),
        _ => Err(PasswordError::TooLong),
    }
}

fn salted_hash(password: &str) -> Result<PasswordHash, BcryptError> {
    let hashed = bcrypt::hash_with_salt(password, COST, rand::random())?;
    Ok(PasswordHash(hashed.to_string()))
}

/// The bounded pool for bcrypt work. Clones share it.
#[derive(Debug, Clone)]
pub(crate) struct Passwords {
    queue: Queue,
    verified: Arc<Mutex<Verified>>,
}

/// Digests of the logins that were checked, so that a repeated one is quick. Clients with an old
/// password repeat it for hours. The sets are separate, so that guesses displace no correct login.
#[derive(Debug, Default)]
struct Verified {
    right: HashSet<[u8; 32]>,
    wrong: HashSet<[u8; 32]>,
}

impl Verified {
    fn get(&self, login: &[u8; 32]) -> Option<bool> {
        let is_right = self.right.contains(login);
        (is_right || self.wrong.contains(login)).then_some(is_right)
    }

    fn insert(&mut self, login: [u8; 32], is_right: bool) {
        let set = if is_right {
            &mut self.right
        } else {
            &mut self.wrong
        };
        if set.len() >= VERIFIED_MAX {
            set.clear();
        }
        set.insert(login);
    }
}

impl Default for Passwords {
    fn default() -> Self {
        Self {
            queue: Queue::new(CONCURRENT_HASHES_MAX, PENDING_HASHES_MAX),
            verified: Arc::default(),
        }
    }
}

impl Passwords {
    /// Hashes a new password.
    ///
    /// # Errors
    /// The password is empty or too long, or the queue is full.
    pub(crate) async fn hash(&self, password: String) -> Result<PasswordHash, Status> {
        let refuse = |error: PasswordError| {
            Proposed::No.mark(Status::invalid_argument(format!("skein: {error}")))
        };
        check_length(&password).map_err(refuse)?;
        // No user has the empty name.
        let hashed = self.run_blocking("", move || salted_hash(&password));
        hashed.await?.map_err(|error| failed(&error))
    }

    /// Whether `password` matches the `hash` of `user`. Without a hash, no password matches. The
    /// queue is long, so the future keeps no name of any size.
    ///
    /// # Errors
    /// The queue is full.
    pub(crate) fn verify(
        &self,
        user: &str,
        password: String,
        hash: Option<String>,
    ) -> impl Future<Output = Result<bool, Status>> + use<> {
        // An unknown name may be a password that was typed into the wrong field.
        let known_user = hash.is_some().then(|| user.to_owned());
        let hash = hash.unwrap_or_else(|| DUMMY_HASH.to_owned());
        let check = (password.len() <= PASSWORD_BYTES_MAX).then(|| {
            let (login, verified) = (digest(user, &hash, &password), Arc::clone(&self.verified));
            // The look-up waits in the queue too. Otherwise a caller could test a guess for free,
            // by cancelling any call that gets no quick response.
            self.run_blocking(user, move || {
                let remembered = verified.lock().get(&login);
                remembered.unwrap_or_else(|| {
                    // A malformed hash matches nothing.
                    let matches = bcrypt::verify(password, &hash).unwrap_or(false);
                    verified.lock().insert(login, matches);
                    matches
                })
            })
        });
        async move {
            let matches = match check {
                Some(check) => check.await.map(|it| it && known_user.is_some()),
                None => Ok(false),
            };
            if !matches.as_ref().is_ok_and(|it| *it) {
                greedy::record(Resource::Logins, known_user.as_deref(), client_ip());
            }
            matches
        }
    }

    /// Like [`Self::verify`], but a connection that repeats its last correct password skips the
    /// queue, which thousands of clients would fill after one change of their keys.
    pub(crate) async fn verify_for_connection(
        &self,
        user: &str,
        password: &str,
        hash: Option<String>,
    ) -> Result<bool, Status> {
        let login = hash.as_ref().map(|hash| digest(user, hash, password));
        // Any other password clears it, so that clients behind one proxy cannot guess for free.
        let is_repeated = rpc::replace_client_login(None) == login && login.is_some();
        let matches = is_repeated || self.verify(user, password.to_owned(), hash).await?;
        if matches {
            rpc::replace_client_login(login);
        }
        Ok(matches)
    }

    fn run_blocking<T: Send + 'static, F: FnOnce() -> T + Send + 'static>(
        &self,
        user: &str,
        work: F,
    ) -> impl Future<Output = Result<T, Status>> + use<T, F> {
        let turn = self.queue.join(self.queue.client(user, client_ip()));
        async move {
            let busy = |Full| Proposed::No.mark(errors::too_many_requests());
            let permit = turn.await.map_err(busy)?;
            // The permit is released when the work finishes, even if the caller was dropped.
            let done = host::spawn_blocking(move || {
                let done = work();
                drop(permit);
                done
            });
            done.await.map_err(|error| failed(&error))
        }
    }
}

fn client_ip() -> Option<IpAddr> {
    rpc::client_address().map(|it| it.ip())
}

/// The name counts because unknown users share a hash, and a quick refusal would reveal them.
fn digest(user: &str, hash: &str, password: &str) -> [u8; 32] {
    let parts = Sha256::new().chain_update(Sha256::digest(user));
    let parts = parts.chain_update([hash, "\0", password].concat());
    parts.finalize().into()
}

fn failed(error: &dyn std::fmt::Display) -> Status {
    let text = format!("skein: failed to hash the password: {error}");
    Proposed::No.mark(Status::internal(text))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn only_the_exact_password_verifies() {
        let passwords = Passwords::default();
        let right = "correct horse".to_owned();
        let hash = passwords.hash(right.clone()).await.unwrap();
        assert!(hash.0.starts_with("$2b$10$"), "{}", hash.0);
        assert_ne!(hash, passwords.hash(right.clone()).await.unwrap(), "salted");
        let verify = async |password: &str, hash: Option<&PasswordHash>| {
            let hash = hash.map(|hash| hash.0.clone());
            passwords
                .verify("ann", password.to_owned(), hash)
                .await
                .unwrap()
        };
        assert!(verify(&right, Some(&hash)).await);
        for wrong in ["", "correct hors", "correct horsf", &"x".repeat(100)] {
            assert!(!verify(wrong, Some(&hash)).await, "{wrong}");
        }
        assert!(!verify(&right, None).await);
        assert!(!verify("", None).await);
        assert!(!verify(&right, Some(&PasswordHash("rubbish".to_owned()))).await);
    }

    #[tokio::test]
    async fn rejects_passwords_that_bcrypt_would_truncate() {
        let passwords = Passwords::default();
        let longest = "x".repeat(PASSWORD_BYTES_MAX);
        let hash = passwords.hash(longest.clone()).await.unwrap();
        let other = format!("{}y", &longest[1..]);
        assert!(
            !passwords
                .verify("ann", other, Some(hash.0.clone()))
                .await
                .unwrap()
        );
        let right = passwords.verify("ann", longest.clone(), Some(hash.0)).await;
        assert!(right.unwrap());
        for bad in [longest + "x", String::new()] {
            let refused = passwords.hash(bad).await.unwrap_err();
            assert_eq!(refused.code(), tonic::Code::InvalidArgument);
        }
    }

    /// Waits for, or takes, `count` permits.
    fn occupy(passwords: &Passwords, count: usize) -> Vec<impl Sized + use<>> {
        let client = passwords.queue.client("ann", None);
        (0..count).map(|_| passwords.queue.join(client)).collect()
    }

    #[tokio::test]
    async fn a_full_queue_rejects_only_the_user_that_has_filled_it() {
        let passwords = Passwords::default();
        let held = occupy(&passwords, CONCURRENT_HASHES_MAX + PENDING_HASHES_MAX);
        let login = |user| passwords.verify(user, "x".to_owned(), None);
        let refused = login("ann").await.unwrap_err();
        assert_eq!(refused.message(), errors::too_many_requests().message());
        let other = login("bob");
        drop(held);
        assert!(!other.await.unwrap());
        assert!(!login("ann").await.unwrap());
    }

    #[tokio::test]
    async fn a_burst_of_logins_succeeds_and_none_overtakes_the_queue() {
        let passwords = Passwords::default();
        let hash = passwords.hash("right".to_owned()).await.unwrap();
        let login = || passwords.verify("ann", "right".to_owned(), Some(hash.0.clone()));
        let results = futures_util::future::join_all((0..1_000).map(|_| login())).await;
        assert!(results.into_iter().all(Result::unwrap));
        assert_eq!(passwords.verified.lock().right.len(), 1);
        let _busy = occupy(&passwords, CONCURRENT_HASHES_MAX);
        assert!(futures_util::FutureExt::now_or_never(login()).is_none());
    }

    #[tokio::test]
    async fn a_wrong_password_is_remembered_for_one_user_until_it_becomes_right() {
        let passwords = Passwords::default();
        let verify = async |user, hash| passwords.verify(user, "old".to_owned(), hash).await;
        for user in ["unknown", "unknown", "also unknown"] {
            assert!(!verify(user, None).await.unwrap());
        }
        assert_eq!(passwords.verified.lock().wrong.len(), 2);
        for (password, expected) in [("new", false), ("old", true)] {
            let hash = passwords.hash(password.to_owned()).await.unwrap();
            assert_eq!(verify("ann", Some(hash.0)).await.unwrap(), expected);
        }
    }
}
