//! A limit that applies to each Unix user separately.

use std::collections::BTreeMap;
use std::sync::Arc;

use parking_lot::Mutex;
use tokio::sync::Semaphore;

/// `PERMITS` permits for each user.
#[derive(Debug, Default)]
pub(super) struct UserQuota<const PERMITS: usize>(Mutex<BTreeMap<u32, Arc<Semaphore>>>);

impl<const PERMITS: usize> UserQuota<PERMITS> {
    /// The permits of one user.
    pub(super) fn of(&self, uid: u32) -> Arc<Semaphore> {
        let mut users = self.0.lock();
        if !users.contains_key(&uid) {
            users.retain(|_, permits| Arc::strong_count(permits) > 1);
        }
        let new = || Arc::new(Semaphore::new(PERMITS));
        Arc::clone(users.entry(uid).or_insert_with(new))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn users_are_limited_separately_and_forgotten_when_idle() {
        let quota = UserQuota::<1>::default();
        let held = quota.of(1).try_acquire_owned().unwrap();
        assert!(quota.of(2).try_acquire().is_ok());
        assert!(quota.of(1).try_acquire().is_err());
        drop(held);
        quota.of(3);
        assert_eq!(quota.0.lock().len(), 1);
    }
}
