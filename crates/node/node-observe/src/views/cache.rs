//! A value that concurrent viewers load once and share for a while.

use std::sync::{Arc, Weak};
use std::time::Duration;

use tokio::sync::Mutex;
use tokio::time::{Instant, sleep_until};

/// Holds one value until it expires, and then frees it, so a closed dashboard costs no memory.
pub(super) struct Cached<T> {
    entry: Mutex<Option<Entry<T>>>,
}

struct Entry<T> {
    value: Weak<T>,
    expires: Instant,
    /// The task that keeps the value alive.
    keeper: tokio::task::AbortHandle,
}

impl<T> Default for Cached<T> {
    fn default() -> Self {
        let entry = Mutex::new(None);
        Self { entry }
    }
}

impl<T: Send + Sync + 'static> Cached<T> {
    /// The cached value if `is_usable`, or else that of `load`, which also returns how long to keep
    /// it. Other callers wait for a load in flight.
    pub(super) async fn get(
        &self,
        is_usable: impl FnOnce(&T) -> bool,
        load: impl Future<Output = (T, Duration)>,
    ) -> Arc<T> {
        let mut entry = self.entry.lock().await;
        let fresh = entry.as_ref().filter(|it| Instant::now() < it.expires);
        let cached = fresh.and_then(|it| it.value.upgrade());
        if let Some(value) = cached.filter(|value| is_usable(value)) {
            return value;
        }
        let (value, lifetime) = load.await;
        let (value, expires) = (Arc::new(value), Instant::now() + lifetime);
        let kept = Arc::clone(&value);
        let keeper = tokio::spawn(async move {
            sleep_until(expires).await;
            drop(kept);
        });
        let replaced = entry.replace(Entry {
            value: Arc::downgrade(&value),
            expires,
            keeper: keeper.abort_handle(),
        });
        if let Some(replaced) = replaced {
            replaced.keeper.abort();
        }
        value
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    async fn load(value: u8, lifetime: Duration) -> (u8, Duration) {
        tokio::task::yield_now().await;
        (value, lifetime)
    }

    async fn until_freed(value: Arc<u8>) {
        while Arc::strong_count(&value) > 1 {
            tokio::task::yield_now().await;
        }
    }

    #[tokio::test]
    async fn viewers_share_a_value_while_it_is_usable() {
        let (cache, hour) = (Cached::default(), Duration::from_secs(3600));
        let (first, second) = tokio::join!(
            cache.get(|_| true, load(1, hour)),
            cache.get(|_| true, load(2, hour))
        );
        assert_eq!((*first, *second), (1, 1));
        assert_eq!(*cache.get(|it| *it != 1, load(3, hour)).await, 3);
        drop(second);
        until_freed(first).await;
    }

    #[tokio::test]
    async fn an_expired_value_is_loaded_again_and_freed() {
        let cache = Cached::default();
        cache.get(|_| true, load(1, Duration::ZERO)).await;
        let second = cache.get(|_| true, load(2, Duration::ZERO)).await;
        assert_eq!(*second, 2);
        until_freed(second).await;
    }
}
