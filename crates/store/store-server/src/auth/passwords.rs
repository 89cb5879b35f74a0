//! Hashes and verifies passwords with bcrypt, on the node that receives them.
//!
//! Hashing is slow by design, so it runs off the runtime with limited concurrency and a bounded
//! queue. A brute-force attack therefore slows only other logins. Passwords never reach the Raft
//! log.

use std::collections::HashSet;
use std::sync::Arc;

use bcrypt::BcryptError;
use parking_lot::Mutex;
use sha2::{Digest, Sha256};
use store_api::errors;
use store_api::verdict::Proposed;
use store_mvcc::PasswordHash;
use tokio::sync::Semaphore;
use tonic::Status;

/// The bcrypt cost, as in etcd: about 50 ms per hash.
const COST: u32 = 10;
/// bcrypt ignores the rest of a longer password.
const PASSWORD_BYTES_MAX: usize = 72;
const CONCURRENT_HASHES_MAX: usize = 2;
/// Hashes that may be queued or running. Further requests get "too many requests".
const PENDING_HASHES_MAX: usize = 4_096;
/// Correct passwords that are remembered. At the limit, all are forgotten.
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
    pending: Arc<Semaphore>,
    running: Arc<Semaphore>,
    /// Digests of a hash and the password that matched it, so that a repeated login is quick.
    verified: Arc<Mutex<HashSet<[u8; 32]>>>,
}

impl Default for Passwords {
    fn default() -> Self {
        Self {
            pending: Arc::new(Semaphore::new(PENDING_HASHES_MAX)),
            running: Arc::new(Semaphore::new(CONCURRENT_HASHES_MAX)),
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
        let hashed = self.run_blocking(move || salted_hash(&password));
        hashed.await?.map_err(|error| failed(&error))
    }

    /// Whether `password` matches `hash`. Without a hash, no password matches.
    ///
    /// # Errors
    /// The queue is full.
    pub(crate) async fn verify(
        &self,
        password: String,
        hash: Option<String>,
    ) -> Result<bool, Status> {
        if password.len() > PASSWORD_BYTES_MAX {
            return Ok(false);
        }
        let known = hash.is_some();
        let hash = hash.unwrap_or_else(|| DUMMY_HASH.to_owned());
        let digest = digest(&hash, &password);
        let verified = Arc::clone(&self.verified);
        // The look-up waits in the queue too. Otherwise a caller could test a guess for free, by
        // cancelling any call that gets no quick response.
        let verify = move || {
            if verified.lock().contains(&digest) {
                return Ok(true);
            }
            let matches = bcrypt::verify(password, &hash)?;
            if matches {
                let mut verified = verified.lock();
                if verified.len() >= VERIFIED_MAX {
                    verified.clear();
                }
                verified.insert(digest);
            }
            Ok(matches)
        };
        let matches = self.run_blocking(verify).await?;
        // A malformed hash matches nothing.
        Ok(matches.unwrap_or(false) && known)
    }

    /// Like [`Self::verify`], but a connection that repeats its last correct password skips the
    /// queue, which thousands of clients would fill after one change of their keys.
    pub(crate) async fn verify_for_connection(
        &self,
        password: &str,
        hash: Option<String>,
    ) -> Result<bool, Status> {
        let login = hash.as_ref().map(|hash| digest(hash, password));
        // Any other password clears it, so that clients behind one proxy cannot guess for free.
        let is_repeated = rpc::replace_client_login(None) == login && login.is_some();
        let matches = is_repeated || self.verify(password.to_owned(), hash).await?;
        if matches {
            rpc::replace_client_login(login);
        }
        Ok(matches)
    }

    async fn run_blocking<T: Send + 'static>(
        &self,
        work: impl FnOnce() -> Result<T, BcryptError> + Send + 'static,
    ) -> Result<Result<T, BcryptError>, Status> {
        let busy = || Proposed::No.mark(errors::too_many_requests());
        let _slot = self.pending.try_acquire().map_err(|_| busy())?;
        // Released when the work finishes, even if the caller was dropped.
        let permit = self.running.clone().acquire_owned();
        let permit = permit.await.map_err(|_| busy())?;
        let done = host::spawn_blocking(move || {
            let done = work();
            drop(permit);
            done
        });
        done.await.map_err(|error| failed(&error))
    }
}

fn digest(hash: &str, password: &str) -> [u8; 32] {
    Sha256::digest([hash, "\0", password].concat()).into()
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
            passwords.verify(password.to_owned(), hash).await.unwrap()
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
        assert!(!passwords.verify(other, Some(hash.0.clone())).await.unwrap());
        let right = passwords.verify(longest.clone(), Some(hash.0)).await;
        assert!(right.unwrap());
        for bad in [longest + "x", String::new()] {
            let refused = passwords.hash(bad).await.unwrap_err();
            assert_eq!(refused.code(), tonic::Code::InvalidArgument);
        }
    }

    #[tokio::test]
    async fn rejects_requests_when_the_queue_is_full() {
        let passwords = Passwords::default();
        let held = passwords
            .pending
            .acquire_many(PENDING_HASHES_MAX as u32)
            .await
            .unwrap();
        let refused = passwords.verify("x".to_owned(), None).await.unwrap_err();
        assert_eq!(refused.message(), errors::too_many_requests().message());
        drop(held);
        assert!(!passwords.verify("x".to_owned(), None).await.unwrap());
    }

    #[tokio::test]
    async fn a_burst_of_logins_succeeds_and_none_overtakes_the_queue() {
        let passwords = Passwords::default();
        let hash = passwords.hash("right".to_owned()).await.unwrap();
        let login = || passwords.verify("right".to_owned(), Some(hash.0.clone()));
        let results = futures_util::future::join_all((0..1_000).map(|_| login())).await;
        assert!(results.into_iter().all(Result::unwrap));
        assert_eq!(passwords.verified.lock().len(), 1);
        let _busy = passwords
            .running
            .acquire_many(CONCURRENT_HASHES_MAX as u32)
            .await;
        assert!(futures_util::FutureExt::now_or_never(login()).is_none());
    }
}
