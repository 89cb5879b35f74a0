//! How many versions are kept. The leader decides, so that the limits may differ between releases.

use model::ConfigRevision;
use store_mvcc::Image;

use crate::history::version::{Version, count, versions};

/// The history may use one part in this many of the store's quota. Clients cannot delete it, so it
/// must leave space for their keys.
const QUOTA_PARTS: u64 = 4;

/// The limits of the history.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Retention {
    /// Kept even beyond `bytes_max`.
    versions_min: usize,
    versions_max: usize,
    bytes_max: u64,
    quota_bytes: u64,
}

impl Retention {
    pub(crate) fn new(quota_bytes: u64) -> Self {
        Self {
            versions_min: 100,
            versions_max: 1_000,
            bytes_max: 32 << 20,
            quota_bytes,
        }
    }

    /// The newest version to delete when `new` is added, which is always kept; 0 for none.
    pub(crate) fn trim_through(self, image: &Image, new: &Version) -> ConfigRevision {
        let mut kept = count(image) + 1;
        let mut through = ConfigRevision(0);
        for oldest in versions(image) {
            let bytes = new.end_bytes.saturating_sub(oldest.start_bytes);
            let is_over_budget = kept > self.versions_min && bytes > self.bytes_max;
            if kept <= self.versions_max && !is_over_budget && bytes <= self.share() {
                break;
            }
            (kept, through) = (kept - 1, oldest.number);
        }
        through
    }

    /// Whether keeping `new` would stop a delete from making space in a full store.
    pub(crate) fn would_keep_full(self, image: &Image, new: &Version) -> bool {
        // The history of keys gives way by itself.
        let used = image.resident_bytes() - image.key_history_bytes();
        used >= self.quota_bytes && new.end_bytes - new.start_bytes > self.share()
    }

    fn share(self) -> u64 {
        self.quota_bytes / QUOTA_PARTS
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::history::testing::{Recorder, key};

    /// The number of versions that remain of 12, each of which replaces `bytes`.
    fn kept(bytes: usize, quota_bytes: u64) -> usize {
        let retention = Retention {
            versions_min: 3,
            versions_max: 8,
            bytes_max: 55_000,
            quota_bytes,
        };
        let mut store = Recorder::default();
        for fill in 1..=12 {
            let image = store.machine.image();
            let config = [(key(0), vec![fill; bytes].into())].into();
            store.set_trimming(&config, |new| retention.trim_through(&image, new));
        }
        let image = store.machine.image();
        assert_eq!(image.oldest_config_revision().0, 12 - count(&image) as u64);
        count(&image)
    }

    #[test]
    fn the_minimum_outweighs_the_byte_budget_but_not_the_quota() {
        assert_eq!(kept(10, u64::MAX), 8);
        assert_eq!(kept(9_500, u64::MAX), 5);
        assert_eq!(kept(100_000, u64::MAX), 3);
        assert_eq!(kept(100_000, 1_000_000), 2);
        assert_eq!(kept(100_000, 1_000), 1);
    }
}
